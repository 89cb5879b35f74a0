//! Where certificates come from, files or resources, and what may be wrong with them.
//!
//! Owns the words: every fault names the setting, the place, what is wrong and what helps. Never
//! understands what is there, and never shows it.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

/// The largest file that is read. All the CAs of the public web are a fifth of it.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Where systems keep the CAs of the public web.
const SYSTEM_CAS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The file with the CAs of this system, or the one that `SSL_CERT_FILE` names.
pub(crate) fn system_cas(setting: &'static str) -> PemSource {
    let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let usual = || {
        let mut usual = SYSTEM_CAS.iter().map(PathBuf::from);
        usual.find(|path| path.exists())
    };
    let path = named.or_else(usual);
    PemSource::new(setting, path.unwrap_or_else(|| SYSTEM_CAS[0].into()))
}

/// A text in PEM: a file, with the setting that names it as people write it (`--client-cert-file`),
/// or a field of a resource, which is here already.
#[derive(Clone, PartialEq, Eq)]
pub struct PemSource {
    pub(crate) setting: &'static str,
    location: Location,
}

#[derive(Clone, PartialEq, Eq)]
enum Location {
    File(PathBuf),
    /// The resource as people call it, and the field's text.
    Inline(Box<str>, Arc<str>),
}

impl PemSource {
    /// A file that this setting names.
    pub fn new(setting: &'static str, path: impl Into<PathBuf>) -> Self {
        Self {
            setting,
            location: Location::File(path.into()),
        }
    }

    /// The text of a field of a resource such as `Secret/shop`.
    pub fn inline(field: &'static str, resource: &str, text: impl Into<Arc<str>>) -> Self {
        Self {
            setting: field,
            location: Location::Inline(resource.into(), text.into()),
        }
    }

    /// The file or the resource.
    pub(crate) fn location(&self) -> String {
        match &self.location {
            Location::File(path) => path.display().to_string(),
            Location::Inline(resource, _) => resource.to_string(),
        }
    }

    /// What is wrong with it, and what helps.
    pub fn error(&self, cause: impl fmt::Display, remedy: &'static str) -> LoadError {
        LoadError {
            origin: self.to_string(),
            cause: cause.to_string(),
            remedy,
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
        // Not the text: it may be a private key.
        write!(f, "Named({self})")
    }
}

/// The files of one end of TLS, all in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsFiles {
    /// What this end shows: a certificate with those between it and its CA, and its private key.
    pub identity: Option<(PemSource, PemSource)>,
    /// The CAs of those whom this end believes.
    pub trusted_ca: Option<PemSource>,
}

/// A file or a field cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {cause}; {remedy}")]
pub struct LoadError {
    /// As [`PemSource`] is shown.
    origin: String,
    cause: String,
    remedy: &'static str,
}

/// What the files held when they were read.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
    pub(crate) trusted_ca: Option<Vec<u8>>,
}

impl Contents {
    /// Reads them all.
    pub(crate) fn read(files: &TlsFiles) -> Result<Self, LoadError> {
        let own = files.identity.as_ref();
        let own = own.map(|(certificate, key)| Ok((read(certificate)?, read(key)?)));
        Ok(Self {
            identity: own.transpose()?,
            trusted_ca: files.trusted_ca.as_ref().map(read).transpose()?,
        })
    }
}

pub(crate) fn read(file: &PemSource) -> Result<Vec<u8>, LoadError> {
    let path = match &file.location {
        Location::File(path) => path,
        Location::Inline(_, text) => return Ok(text.as_bytes().to_vec()),
    };
    let unreadable = |error| {
        file.error(
            error,
            "give a PEM file that the user of this process may read",
        )
    };
    let opened = File::open(path).map_err(unreadable)?;
    let mut content = Vec::new();
    let mut limited = opened.take(FILE_BYTES_MAX + 1);
    limited.read_to_end(&mut content).map_err(unreadable)?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(file.error("it is larger than 1 MiB", "give a PEM file"));
    }
    Ok(content)
}
