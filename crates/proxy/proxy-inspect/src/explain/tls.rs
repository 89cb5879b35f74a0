//! The TLS settings of a target cluster.

use std::fmt;

use proxy_config::compiled::{ClusterTls, TlsVersion};
use serde::{Deserialize, Serialize};

/// The upstream TLS settings of a cluster. Shows where certificates come from, and nothing about
/// keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedTls {
    /// The SNI; `None` if the endpoint's address or `auto_sni` is used.
    pub sni: Option<String>,
    /// Whether the SNI is the host of each request.
    pub auto_sni: bool,
    /// The Secret or file with the trusted CAs; `None` for the system's.
    pub trusted_ca: Option<String>,
    /// The certificate must have one of these names; if empty, it must match the SNI.
    pub subject_alt_names: Vec<String>,
    /// The fingerprints of the only certificates that are trusted, if any are pinned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_sha256: Vec<String>,
    /// The source of the client certificate, if any.
    pub certificate: Option<String>,
    /// The minimum TLS version.
    pub minimum_version: TlsVersion,
    /// The ALPN protocols, in order of preference.
    pub alpn: Vec<String>,
}

impl ExplainedTls {
    pub(crate) fn new(tls: &ClusterTls) -> Self {
        let ClusterTls {
            trusted_ca,
            sni,
            auto_sni,
            subject_alt_names,
            pinned_sha256,
            certificate,
            minimum_version,
            alpn,
        } = tls;
        let strings = |all: &[Box<str>]| all.iter().map(ToString::to_string).collect();
        Self {
            sni: sni.as_deref().map(str::to_owned),
            auto_sni: *auto_sni,
            trusted_ca: trusted_ca.as_ref().map(ToString::to_string),
            subject_alt_names: strings(subject_alt_names),
            pinned_sha256: strings(pinned_sha256),
            certificate: certificate.as_ref().map(ToString::to_string),
            minimum_version: *minimum_version,
            alpn: strings(alpn),
        }
    }
}

impl fmt::Display for ExplainedTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let server_name = match (&self.sni, self.auto_sni) {
            (_, true) => "the host of each request",
            (Some(name), false) => name,
            (None, false) => "the endpoint address",
        };
        let ca = self.trusted_ca.as_deref().unwrap_or("the system");
        write!(f, "TLS: server name {server_name}, requiring ")?;
        match self.pinned_sha256.as_slice() {
            [] => write!(f, "a certificate issued by a CA from {ca}")?,
            pins => write!(f, "the pinned certificate {}", pins.join(" or "))?,
        }
        if !self.subject_alt_names.is_empty() {
            write!(f, " for {}", self.subject_alt_names.join(" or "))?;
        }
        match &self.certificate {
            Some(certificate) => write!(f, ", client certificate {certificate}")?,
            None => write!(f, ", no client certificate")?,
        }
        write!(f, "; {} or newer", self.minimum_version.as_str())?;
        if !self.alpn.is_empty() {
            write!(f, ", ALPN {}", self.alpn.join(", "))?;
        }
        Ok(())
    }
}
