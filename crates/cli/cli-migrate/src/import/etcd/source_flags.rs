//! The flags that select etcd and the credentials for it.
//!
//! They share nothing with the flags for the store, so neither side gets the other's credentials.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cli_base::client::options::read_password;
use cli_base::error::CommandError;
use store_client::{Client, ClientOptions, Credentials};
use tls::{Dialer, PemSource, TlsFiles};

/// The lower bound of the request timeout. etcd scans all remaining keys for each page.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

// Not a doc comment, because clap would show it in place of the command's summary.
#[derive(Debug, clap::Args)]
pub(super) struct SourceFlags {
    /// Client URLs of etcd's members
    #[arg(
        long,
        value_name = "URL,…",
        value_delimiter = ',',
        required_unless_present = "abort"
    )]
    from: Vec<String>,
    /// CA bundle for verifying etcd's certificates (PEM) [default for https://: the system CAs]
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// Client certificate for etcd (PEM)
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,
    /// Private key of --from-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// etcd user with the role root; a password given here is visible to other local users
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    from_user: Option<String>,
    /// Read the password for --from-user from the first line of FILE (`-` for standard input)
    #[arg(long, value_name = "FILE", requires = "from_user")]
    from_password_file: Option<PathBuf>,
}

impl SourceFlags {
    /// Creates a client for etcd. It connects on first use.
    pub(super) fn client(&self, timeout: Duration) -> Result<Client, CommandError> {
        self.from.iter().try_for_each(|url| check_url(url))?;
        let options = ClientOptions {
            deadline: timeout.max(REQUEST_TIMEOUT_MIN),
            connect_timeout: CONNECT_TIMEOUT,
            tls: self.tls()?,
            credentials: self.credentials()?,
        };
        let client = Client::new(&self.from, options);
        client.map_err(|error| CommandError::usage(format!("--from: {error}")))
    }

    fn tls(&self) -> Result<Option<Dialer>, CommandError> {
        let has_https = (self.from.iter()).any(|url| url.trim().starts_with("https://"));
        if !has_https && self.from_cacert.is_none() && self.from_cert.is_none() {
            return Ok(None);
        }
        let named = |flag, path: &Option<PathBuf>| Some(PemSource::new(flag, path.as_ref()?));
        let certificate = named("--from-cert", &self.from_cert);
        let dialer = Dialer::tls(TlsFiles {
            identity: certificate.zip(named("--from-key", &self.from_key)),
            trusted_ca: named("--from-cacert", &self.from_cacert),
        });
        dialer
            .map(Some)
            .map_err(|error| CommandError::failed(error.to_string()))
    }

    fn credentials(&self) -> Result<Option<Credentials>, CommandError> {
        let Some(named) = &self.from_user else {
            return Ok(None);
        };
        let (user, password) = match (named.split_once(':'), &self.from_password_file) {
            (Some((user, password)), _) => (user, password.to_owned()),
            (None, Some(file)) => (named.as_str(), read_password(file)?),
            (None, None) => {
                return Err(CommandError::usage(format!(
                    "no password for etcd's user `{named}`; use --from-password-file"
                )));
            }
        };
        let user = user.to_owned();
        Ok(Some(Credentials { user, password }))
    }
}

fn check_url(url: &str) -> Result<(), CommandError> {
    if url.ends_with(".db") || Path::new(url).is_file() {
        return Err(CommandError::usage(format!(
            "--from takes the URL of a running etcd, not a snapshot file; restore {url} with \
             `etcdutl snapshot restore`, start a temporary etcd on the result, and import from \
             that (see docs/migrate/etcd.md)"
        )));
    }
    // Errors quote the URL, so it must not hold a password.
    if url.contains('@') {
        return Err(CommandError::usage(
            "--from must not contain credentials; use --from-user and --from-password-file",
        ));
    }
    Ok(())
}
