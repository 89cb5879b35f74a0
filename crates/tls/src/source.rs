//! Sources of PEM data (files or resource fields), and the error for an unusable one.
//!
//! Every error names the setting, the source, the cause and the remedy, and never quotes the
//! contents.

use std::fmt;
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum file size. The bundle of all public CAs is a fifth of this.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The usual locations of the system's CA bundle.
const SYSTEM_CAS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The file that `SSL_CERT_FILE` names, or else the system's CA bundle.
pub(crate) fn system_cas(setting: &'static str) -> PemSource {
    let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let usual = || {
        let mut usual = SYSTEM_CAS.iter().map(PathBuf::from);
        usual.find(|path| path.exists())
    };
    let path = named.or_else(usual);
    PemSource::new(setting, path.unwrap_or_else(|| SYSTEM_CAS[0].into()))
}

/// A source of PEM text: a file with the setting that names it (`--client-cert-file`), or a field
/// of a resource.
#[derive(Clone, PartialEq, Eq)]
pub struct PemSource {
    pub(crate) setting: &'static str,
    location: Location,
}

#[derive(Clone, PartialEq, Eq)]
enum Location {
    File(Arc<Path>),
    /// The resource's display name, and the field's text.
    Inline(Arc<str>, Arc<str>),
}

impl PemSource {
    /// The file that `setting` names.
    pub fn new(setting: &'static str, path: impl Into<PathBuf>) -> Self {
        Self {
            setting,
            location: Location::File(path.into().into()),
        }
    }

    /// The text of a field of a resource such as `Secret/shop`.
    pub fn inline(field: &'static str, resource: &str, text: impl Into<Arc<str>>) -> Self {
        Self {
            setting: field,
            location: Location::Inline(resource.into(), text.into()),
        }
    }

    /// The path or the resource name.
    pub(crate) fn location(&self) -> String {
        match &self.location {
            Location::File(path) => path.display().to_string(),
            Location::Inline(resource, _) => resource.to_string(),
        }
    }

    /// Builds an error about this source.
    pub fn error(&self, cause: impl fmt::Display, remedy: &'static str) -> LoadError {
        LoadError {
            origin: self.to_string(),
            cause: cause.to_string(),
            remedy,
        }
    }
}

impl Hash for PemSource {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // The name tells resources apart, and is much shorter than the text.
        match &self.location {
            Location::File(path) => path.hash(state),
            Location::Inline(resource, _) => resource.hash(state),
        }
    }
}

impl fmt::Display for PemSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            Location::File(path) => write!(f, "{} {}", self.setting, path.display()),
            Location::Inline(resource, _) => write!(f, "{resource}: {}", self.setting),
        }
    }
}

impl fmt::Debug for PemSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The text is omitted because it may be a private key.
        write!(f, "PemSource({self})")
    }
}

/// The PEM files of one side of a TLS connection.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsFiles {
    /// The certificate chain to present, and its private key.
    pub identity: Option<(PemSource, PemSource)>,
    /// The CA bundle for verifying the other side.
    pub trusted_ca: Option<PemSource>,
}

/// A certificate, key or CA bundle cannot be loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {cause}; {remedy}")]
pub struct LoadError {
    /// The [`PemSource`], formatted.
    origin: String,
    cause: String,
    remedy: &'static str,
}

/// The raw contents of the files.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
    pub(crate) trusted_ca: Option<Vec<u8>>,
}

impl Contents {
    pub(crate) fn read(files: &TlsFiles) -> Result<Self, LoadError> {
        let identity = files.identity.as_ref();
        let identity = identity.map(|(certificate, key)| Ok((read(certificate)?, read(key)?)));
        Ok(Self {
            identity: identity.transpose()?,
            trusted_ca: files.trusted_ca.as_ref().map(read).transpose()?,
        })
    }
}

/// Like [`read`], but does not copy the text of a resource.
pub(crate) fn read_shared(file: &PemSource) -> Result<Arc<[u8]>, LoadError> {
    match &file.location {
        Location::File(_) => read(file).map(Arc::from),
        Location::Inline(_, text) => Ok(Arc::clone(text).into()),
    }
}

pub(crate) fn read(file: &PemSource) -> Result<Vec<u8>, LoadError> {
    let path = match &file.location {
        Location::File(path) => path,
        Location::Inline(_, text) => return Ok(text.as_bytes().to_vec()),
    };
    let unreadable = |error| file.error(error, "use a PEM file that this process can read");
    let opened = File::open(path).map_err(unreadable)?;
    let mut content = Vec::new();
    let mut limited = opened.take(FILE_BYTES_MAX + 1);
    limited.read_to_end(&mut content).map_err(unreadable)?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(file.error("the file is larger than 1 MiB", "use a PEM file"));
    }
    Ok(content)
}
