//! `skein secret create`: writes a Secret from PEM files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::SystemTime;

use control_api::{change, v1};
use node::secret_warning;
use proxy_config::resource::{Metadata, SecretSpec, Spec};
use proxy_config::{
    DEFAULT_NAMESPACE, Name, RESOURCE_BYTES_MAX, Resource, ValueError, parse_value,
};
use store_api::etcdserverpb::RangeRequest;

use crate::client::session::{MeshCommand, Session};
use crate::cmd::config::submit::{self, ChangeFlags};
use crate::error::{CommandError, DiagnosticLine, ErrorKind};
use crate::output::{Output, age};

/// Create or replace a Secret from PEM files
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein secret create shop --cert-file fullchain.pem --key-file privkey.pem
  skein secret create clients --ca-file ca.pem

A listener serves the certificate with `tls: { certificates: [shop] }`. Run the command again after
a renewal. If the key does not match the certificate, nothing changes and the exit code is 3.")]
pub(crate) struct Create {
    /// Secret name
    name: Name,
    /// The certificate, followed by its intermediates
    #[arg(
        long,
        value_name = "FILE",
        requires = "key_file",
        required_unless_present = "ca_file"
    )]
    cert_file: Option<PathBuf>,
    /// The certificate's unencrypted private key
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Trusted CAs, instead of a certificate and key
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cert_file", "key_file"])]
    ca_file: Option<PathBuf>,
    #[command(flatten)]
    change: ChangeFlags,
}

impl MeshCommand for Create {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let namespace = session.namespace().unwrap_or(DEFAULT_NAMESPACE).parse();
        let namespace =
            namespace.map_err(|error| CommandError::usage(format!("--namespace: {error}")))?;
        let mut secret = Resource {
            metadata: Metadata {
                namespace,
                name: self.name,
                ..Metadata::default()
            },
            spec: Spec::Secret(SecretSpec {
                certificate_chain: read_pem("--cert-file", self.cert_file.as_deref())?,
                private_key: read_pem("--key-file", self.key_file.as_deref())?,
                trusted_ca: read_pem("--ca-file", self.ca_file.as_deref())?,
            }),
            location: None,
        };
        // A renewal keeps the labels and annotations.
        if let Some(previous) = stored(session, &secret.key()).await? {
            secret.metadata = previous.metadata;
        }
        let request = change::ApplyRequest {
            documents: vec![v1::Document {
                source: String::new(),
                json: secret.canonical_json().into(),
            }],
            ..self.change.request()
        };
        let mut report = submit::send(session, &self.change.submission(request), output).await?;
        let warning = secret_warning(&secret, age::unix_seconds(SystemTime::now()));
        let warning = warning.map(|warning| DiagnosticLine::from_text(warning.to_string()));
        report.warnings.extend(warning);
        self.change.finish(report, session, output).await
    }
}

async fn stored(session: &Session, key: &str) -> Result<Option<Resource>, CommandError> {
    let request = RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    };
    let response = session.store().range(request).await?;
    let stored = response.kvs.first();
    Ok(stored.and_then(|kv| parse_value(key, &kv.value).ok()))
}

/// Reads and parses the file that `flag` names, if it was given. No error quotes its contents.
fn read_pem<T>(flag: &str, path: Option<&Path>) -> Result<Option<T>, CommandError>
where
    T: FromStr<Err = ValueError>,
{
    let Some(path) = path else {
        return Ok(None);
    };
    let describe = |problem: &str| format!("{flag} {}: {problem}", path.display());
    let (limit, mut bytes) = (RESOURCE_BYTES_MAX as u64 + 1, Vec::new());
    let read = File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
    read.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => CommandError::not_found(describe(&error.to_string())),
        _ => CommandError::failed(describe(&error.to_string())),
    })?;
    let refused = |problem: &str| CommandError::new(ErrorKind::Refused, describe(problem));
    if bytes.len() > RESOURCE_BYTES_MAX {
        return Err(refused(
            "the file is larger than a Secret can be; check that it is the right one",
        ));
    }
    let parsed = String::from_utf8_lossy(&bytes).parse::<T>();
    parsed
        .map(Some)
        .map_err(|error| refused(&error.to_string()))
}
