//! The options shared by all commands that connect to a mesh: endpoints, TLS, credentials and
//! output.

use std::ffi::OsString;
use std::io::BufRead;
use std::path::{Path, PathBuf};
use std::time::Duration;

use proxy_config::{UnitError, parse_duration};
use store_client::Credentials;
use store_client::identity::ContextName;
use tls::{Dialer, PemSource, TlsFiles};

use crate::error::CommandError;
use crate::output::Format;

// Not a doc comment, because clap would show it in place of each command's summary.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Connection and output")]
pub struct Options {
    /// Client addresses of nodes, in order of preference. `https://` selects TLS; --cacert selects
    /// it for every address without `http://` [default: the servers of the login or data directory,
    /// or 127.0.0.1:2379]
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        env = "SKEIN_ENDPOINTS",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub endpoints: Vec<String>,

    /// Login to use, instead of the current one [env: SKEIN_CONTEXT]
    #[arg(long, value_name = "NAME")]
    pub context: Option<ContextName>,

    /// Use the credentials of the node with this data directory [env: SKEIN_DATA_DIR]
    #[arg(long, value_name = "DIR", conflicts_with = "context")]
    pub data_dir: Option<PathBuf>,

    /// CA bundle for verifying the nodes' certificates (PEM) [default for https://: the system CAs]
    #[arg(
        long,
        id = "tls_cacert",
        value_name = "FILE",
        env = "SKEIN_CACERT",
        hide_env_values = true
    )]
    pub cacert: Option<PathBuf>,

    /// Client certificate (PEM); requires --key
    #[arg(
        long,
        id = "tls_cert",
        value_name = "FILE",
        env = "SKEIN_CERT",
        hide_env_values = true,
        requires = "tls_key"
    )]
    pub cert: Option<PathBuf>,

    /// Private key of the client certificate (PEM); requires --cert
    #[arg(
        long,
        id = "tls_key",
        value_name = "FILE",
        env = "SKEIN_KEY",
        hide_env_values = true,
        requires = "tls_cert"
    )]
    pub key: Option<PathBuf>,

    /// Namespace for resources that do not specify one [default: `default`; all namespaces for
    /// `config list` and `config export`]
    #[arg(long, value_name = "NAME")]
    pub namespace: Option<String>,

    /// Output format for results and errors; JSON fields are stable (docs/reference/cli-json.md)
    #[arg(
        short,
        long,
        value_name = "text|json|yaml",
        hide_possible_values = true,
        ignore_case = true,
        default_value = "text"
    )]
    pub output: Format,

    /// Timeout of each request, across all endpoints
    #[arg(
        long,
        value_name = "DURATION",
        env = "SKEIN_TIMEOUT",
        default_value = "5s",
        value_parser = duration
    )]
    pub timeout: Duration,

    /// User to authenticate as; a password given here is visible to other local users
    #[arg(
        long,
        value_name = "NAME[:PASSWORD]",
        env = "SKEIN_USER",
        hide_env_values = true
    )]
    pub user: Option<String>,

    /// Password for --user; prefer the environment or --password-file [env: SKEIN_PASSWORD]
    #[arg(long, value_name = "TEXT", conflicts_with = "password_file")]
    pub password: Option<String>,

    /// Read the password for --user from the first line of FILE (`-` for standard input) [env:
    /// SKEIN_PASSWORD_FILE]
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}

// `-o` for a command without the connection options.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct OutputFlag {
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "text|json|yaml",
        hide_possible_values = true,
        ignore_case = true,
        default_value = "text"
    )]
    pub output: Format,
}

impl Options {
    /// Returns the user and password, if a user is specified.
    pub fn credentials(&self) -> Result<Option<Credentials>, CommandError> {
        let Some(named) = self.user.as_deref().filter(|named| !named.is_empty()) else {
            return Ok(None);
        };
        let (user, password) = match named.split_once(':') {
            Some((user, password)) => (user, password.to_owned()),
            None => (named, self.password_for(named)?),
        };
        let user = user.to_owned();
        Ok(Some(Credentials { user, password }))
    }

    /// Flags take precedence over the environment, which may hold another user's password.
    fn password_for(&self, user: &str) -> Result<String, CommandError> {
        if let Some(password) = &self.password {
            return Ok(password.clone());
        }
        if let Some(file) = &self.password_file {
            return read_password(file);
        }
        if let Some(password) = variable("SKEIN_PASSWORD") {
            let password = password.into_string();
            return password.map_err(|_| CommandError::usage("SKEIN_PASSWORD is not valid UTF-8"));
        }
        if let Some(file) = variable("SKEIN_PASSWORD_FILE") {
            return read_password(Path::new(&file));
        }
        Err(CommandError::usage(format!(
            "no password for user `{user}`; set SKEIN_PASSWORD or use --password-file"
        )))
    }
}

/// The value of an environment variable, unless it is empty.
pub fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Reads the first line of `file`. For `-`, the rest of standard input stays unread.
pub fn read_password(file: &Path) -> Result<String, CommandError> {
    let text = if file == Path::new("-") {
        let mut line = String::new();
        let read = std::io::stdin().lock().read_line(&mut line);
        read.map(|_| line)
    } else {
        std::fs::read_to_string(file)
    };
    let text = text.map_err(|error| {
        let file = file.display();
        CommandError::failed(format!("failed to read the password from {file}: {error}"))
    })?;
    match text.lines().next() {
        Some(line) if !line.is_empty() => Ok(line.to_owned()),
        _ => Err(CommandError::failed(format!(
            "the first line of {} is empty; it must contain the password",
            file.display()
        ))),
    }
}

impl Options {
    /// Returns the TLS settings, if a TLS flag or an `https://` endpoint is given.
    pub fn tls(&self) -> Result<Option<Dialer>, CommandError> {
        let is_https = |endpoint: &String| endpoint.trim().starts_with("https://");
        let is_requested = self.cacert.is_some() || self.cert.is_some();
        if !is_requested && !self.endpoints.iter().any(is_https) {
            return Ok(None);
        }
        let named = |setting, path: &Option<PathBuf>| {
            let path = path.as_ref()?;
            Some(PemSource::new(setting, path))
        };
        let files = TlsFiles {
            identity: named("--cert", &self.cert).zip(named("--key", &self.key)),
            trusted_ca: named("--cacert", &self.cacert),
        };
        let dialer = Dialer::tls(files);
        Ok(Some(dialer.map_err(|error| {
            CommandError::failed(error.to_string())
        })?))
    }
}

/// Parses a positive duration, in the same syntax as config resources.
pub fn duration(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(Duration::ZERO) => Err("expected a duration above zero, such as 500ms".to_owned()),
        Ok(duration) => Ok(duration),
        // Flags are not limited to 365 days; this is an overflow.
        Err(UnitError::TimeTooLong(_)) => Err("the duration is too long".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Parses `KEY=VALUE`.
pub fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn credentials(arguments: &[&str]) -> Result<Option<Credentials>, CommandError> {
        let line = [&["skein"], arguments].concat();
        let line = <Line as clap::Parser>::try_parse_from(line).expect("parses");
        line.options.credentials()
    }

    #[test]
    fn a_password_comes_from_the_user_flag_its_own_flag_or_a_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("password");
        std::fs::write(&file, "a:b c\nmore\n").expect("written");
        let name = file.to_str().expect("text");
        let wanted = Credentials {
            user: "ann".to_owned(),
            password: "a:b c".to_owned(),
        };
        for given in [
            &["--user", "ann:a:b c"][..],
            &["--user", "ann", "--password", "a:b c"],
            &["--user", "ann", "--password-file", name],
        ] {
            assert_eq!(
                credentials(given).as_ref(),
                Ok(&Some(wanted.clone())),
                "{given:?}"
            );
        }
        assert_eq!(credentials(&[]), Ok(None));
        let missing = credentials(&["--user", "ann"]).expect_err("no password");
        assert!(missing.message.contains("SKEIN_PASSWORD"), "{missing}");
        std::fs::write(&file, "").expect("written");
        let empty = credentials(&["--user", "ann", "--password-file", name]);
        assert!(empty.expect_err("empty").message.contains("first line"));
    }

    #[test]
    fn durations_need_a_unit_and_a_value() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("3d"), duration("72h"));
        assert_eq!(duration("87600h"), Ok(Duration::from_secs(87_600 * 3600)));
        for bad in [
            "",
            "5",
            "0s",
            "-1s",
            "s",
            "99999999999999999999s",
            "9999999999999999h",
        ] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }
}
