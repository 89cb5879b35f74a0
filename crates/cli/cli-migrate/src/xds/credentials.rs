//! Creates an xDS identity with the built-in CA. Its private key is generated here, and never sent.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cli_base::client::session::Session;
use cli_base::error::CommandError;
use cli_trust::service;
use control_api::identity::CreateXdsIdentityRequest;
use mesh_identity::{Certificate, KeyPair, Trust};

use super::documents::{Client, TlsParts};

/// A new identity.
pub(super) struct Issued {
    pub(super) id: String,
    pub(super) trust_domain: String,
    /// When the certificate expires, in Unix seconds.
    pub(super) expires: u64,
    pub(super) pem: TlsParts<String>,
}

pub(super) async fn issue(
    session: &Session,
    client: &Client,
    ttl: Option<Duration>,
) -> Result<Issued, CommandError> {
    let key = KeyPair::generate();
    let request = CreateXdsIdentityRequest {
        name: client.name.clone(),
        labels: client.labels.clone(),
        public_key: key.public_key().to_der().into(),
        ttl_seconds: ttl.map_or(0, |ttl| ttl.as_secs().max(1)),
    };
    // Repeating the call with the same key is harmless.
    let response = service::read(session, async |mut client| {
        client.create_xds_identity(request.clone()).await
    });
    let response = response.await?;
    let invalid = |error: String| CommandError::failed(format!("invalid response: {error}"));
    let trust = Trust::from_json(&response.trust).map_err(|it| invalid(it.to_string()))?;
    let certificate = response.certificate.parse::<Certificate>();
    let certificate = certificate.map_err(|it| invalid(it.to_string()))?;
    let ca = BTreeSet::from_iter(
        trust
            .roots()
            .chain([trust.lasting_root()])
            .map(Certificate::pem),
    );
    Ok(Issued {
        id: response.identity.unwrap_or_default().id,
        trust_domain: trust.trust_domain.to_string(),
        expires: certificate.not_after(),
        pem: TlsParts {
            certificate: response.certificate,
            key: key.to_pem(),
            ca: ca.into_iter().collect(),
        },
    })
}

/// Creates `dir`, and returns the absolute paths of the files in it. None of them may exist.
pub(super) fn prepare_files(dir: &Path) -> Result<TlsParts<PathBuf>, CommandError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let dir = (created.and_then(|()| std::path::absolute(dir))).map_err(|it| failed(dir, &it))?;
    let files = TlsParts::in_dir(&dir);
    let paths = [&files.certificate, &files.key, &files.ca];
    if let Some(existing) = paths.iter().find(|path| path.exists()) {
        return Err(CommandError::usage(format!(
            "{} exists; choose another --credentials-dir",
            existing.display()
        )));
    }
    Ok(files)
}

pub(super) fn save(pem: &TlsParts<String>, files: &TlsParts<PathBuf>) -> Result<(), CommandError> {
    for (path, content) in [
        (&files.certificate, &pem.certificate),
        (&files.key, &pem.key),
        (&files.ca, &pem.ca),
    ] {
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(path);
        let written = file.and_then(|mut file| file.write_all(content.as_bytes()));
        written.map_err(|error| failed(path, &error))?;
    }
    Ok(())
}

fn failed(path: &Path, error: &io::Error) -> CommandError {
    CommandError::failed(format!("failed to write {}: {error}", path.display()))
}
