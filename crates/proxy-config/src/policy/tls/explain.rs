//! What an explanation tells of the TLS that a cluster's endpoints are spoken to.
//!
//! Owns its words. Certificates are told by where they come from; of keys nothing is told.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::compiled::{ClusterTls, TlsVersion};

/// How endpoints are called by TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedTls {
    /// The name that they are called by (SNI); `None`: their addresses, or `auto_sni`.
    pub sni: Option<String>,
    /// Whether that is the host of each request.
    pub auto_sni: bool,
    /// Where the CAs come from that are trusted: a Secret, or a file of the node; `None`: the system.
    pub trusted_ca: Option<String>,
    /// One of these must be in their certificates; empty: the name that they are called by.
    pub subject_alt_names: Vec<String>,
    /// The fingerprints of the only certificates that are trusted, if any are pinned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_sha256: Vec<String>,
    /// Where the certificate comes from that they are shown; `None`: none is.
    pub certificate: Option<String>,
    /// The oldest version that is spoken.
    pub minimum_version: TlsVersion,
    /// What is spoken above TLS, the best first.
    pub alpn: Vec<String>,
}

impl ExplainedTls {
    pub(crate) fn new(tls: &ClusterTls) -> Self {
        let texts = |all: &[Box<str>]| all.iter().map(ToString::to_string).collect();
        Self {
            sni: tls.sni.as_deref().map(str::to_owned),
            auto_sni: tls.auto_sni,
            trusted_ca: tls.trusted_ca.as_ref().map(ToString::to_string),
            subject_alt_names: texts(&tls.subject_alt_names),
            pinned_sha256: texts(&tls.pinned_sha256),
            certificate: tls.certificate.as_ref().map(ToString::to_string),
            minimum_version: tls.minimum_version,
            alpn: texts(&tls.alpn),
        }
    }
}

impl fmt::Display for ExplainedTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let called = match (&self.sni, self.auto_sni) {
            (_, true) => "the host of each request",
            (Some(name), false) => name,
            (None, false) => "their addresses",
        };
        let ca = self.trusted_ca.as_deref().unwrap_or("the system");
        write!(f, "TLS: called by {called}, with ")?;
        match self.pinned_sha256.as_slice() {
            [] => write!(f, "a certificate by a CA of {ca}")?,
            pins => write!(f, "the pinned certificate {}", pins.join(" or "))?,
        }
        if !self.subject_alt_names.is_empty() {
            write!(f, " for {}", self.subject_alt_names.join(" or "))?;
        }
        match &self.certificate {
            Some(certificate) => write!(f, ", shown that of {certificate}")?,
            None => write!(f, ", shown none")?,
        }
        write!(f, "; {} or newer", self.minimum_version.as_str())?;
        if !self.alpn.is_empty() {
            write!(f, ", offering {}", self.alpn.join(", "))?;
        }
        Ok(())
    }
}
