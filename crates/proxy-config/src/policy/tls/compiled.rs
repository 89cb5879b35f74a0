//! TLS as listeners and clusters want it.
//!
//! Owns the settings. Reads no file: what is in one is known to the node that has it.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::compiled::ResourceName;
use crate::value::{CertificatePem, PrivateKey, ValueError, text_form};

/// How a listener speaks TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerTls {
    /// Whether those are served too that do not begin with TLS.
    pub is_optional: bool,
    /// At least one; the first one is shown to whoever asks for a name that none has.
    pub certificates: Box<[CertificateSource]>,
    /// Whether such a client is turned away instead.
    pub strict_sni: bool,
    /// What clients have to show, if anything.
    pub client: Option<ClientCertificate>,
    /// The oldest version that is spoken.
    pub minimum_version: TlsVersion,
    /// What is spoken above TLS, the best first; empty: nobody says.
    pub alpn: Box<[Box<str>]>,
    /// The time for a handshake.
    pub handshake_timeout: Duration,
}

/// How the endpoints of a cluster are called.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterTls {
    /// The CAs that are trusted; none: those of the system.
    pub trusted_ca: Option<CaSource>,
    /// The name to call them by; none: their addresses.
    pub sni: Option<Box<str>>,
    /// Whether that is the host of each request.
    pub auto_sni: bool,
    /// One of these must be in their certificates; empty: the name that they are called by.
    pub subject_alt_names: Box<[Box<str>]>,
    /// SHA-256 fingerprints in lower-case hexadecimal. If there are any, exactly these certificates are
    /// trusted, without a check of issuer, names or dates.
    pub pinned_sha256: Box<[Box<str>]>,
    /// What this end shows, if anything.
    pub certificate: Option<CertificateSource>,
    /// The oldest version that is spoken.
    pub minimum_version: TlsVersion,
    /// What is spoken above TLS, the best first; empty: nobody says.
    pub alpn: Box<[Box<str>]>,
}

/// The SHA-256 fingerprint of a certificate, in lower-case hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(Box<str>);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for Fingerprint {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let text = text.trim().to_ascii_lowercase();
        let digits = text.strip_prefix("sha256 fingerprint=").unwrap_or(&text);
        let digits = digits.replace(':', "");
        if digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self(digits.into()));
        }
        let error = "not a SHA-256 fingerprint, which has 64 hexadecimal digits; print it with \
                     `openssl x509 -noout -fingerprint -sha256 -in FILE`";
        Err(ValueError(error.into()))
    }
}

text_form!(
    Fingerprint,
    "The SHA-256 fingerprint of a certificate: 64 hexadecimal digits, with or without colons.",
    "^((sha|SHA)256 Fingerprint=)?([0-9A-Fa-f]{2}:?){32}$"
);

/// Where a certificate and its key come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateSource {
    /// Two files of the node, in PEM.
    Files {
        /// The certificate, with those between it and its CA.
        certificate_chain: Box<str>,
        /// Its key.
        private_key: Box<str>,
    },
    /// A Secret.
    Secret {
        /// Which.
        name: ResourceName,
        /// The certificate, with those between it and its CA.
        certificate_chain: CertificatePem,
        /// Its key, as it is kept.
        private_key: PrivateKey,
    },
}

impl fmt::Display for CertificateSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Files {
                certificate_chain, ..
            } => f.write_str(certificate_chain),
            Self::Secret { name, .. } => write!(f, "Secret/{name}"),
        }
    }
}

/// Where the CAs of others come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CaSource {
    /// A file of the node, in PEM.
    File(Box<str>),
    /// A Secret.
    Secret {
        /// Which.
        name: ResourceName,
        /// The CAs.
        trusted_ca: CertificatePem,
    },
}

impl fmt::Display for CaSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => f.write_str(path),
            Self::Secret { name, .. } => write!(f, "Secret/{name}"),
        }
    }
}

/// What clients have to show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The CAs of their certificates.
    pub trusted_ca: CaSource,
    /// Whether those may come too that show none.
    pub is_optional: bool,
    /// One of these must be in the certificate; empty: any.
    pub subject_alt_names: Box<[Box<str>]>,
    /// What upstreams are told of it.
    pub forwarded: ForwardedClientCert,
}

/// What becomes of `x-forwarded-client-cert`, in which a proxy tells who its client is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ForwardedClientCert {
    /// It is removed.
    #[default]
    Sanitize,
    /// It tells of the client's certificate, and nothing that the client said.
    Set,
    /// The client is a proxy that is believed: its own certificate is added to what it says.
    Append,
    /// The client is a proxy that is believed: what it says is passed on as it is.
    Forward,
}

/// A version of TLS.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema,
)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    #[serde(rename = "TLSv1_2")]
    V12,
    /// TLS 1.3.
    #[serde(rename = "TLSv1_3")]
    V13,
}

impl TlsVersion {
    /// Its name as it is written.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::V12 => "TLSv1_2",
            Self::V13 => "TLSv1_3",
        }
    }
}
