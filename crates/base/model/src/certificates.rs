//! Certificate settings that the config shares with the HTTP and ACME clients.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::resource_name::ResourceName;

/// Where trusted CAs come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CaSource {
    /// A PEM file on the node.
    File(Box<str>),
    /// A Secret.
    Secret {
        /// The Secret's name.
        name: ResourceName,
        /// The CAs, as PEM text.
        trusted_ca: Arc<str>,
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

/// How the CA verifies control of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
pub enum ChallengeType {
    /// A request to port 80, which any http listener serves before routing.
    #[serde(rename = "http-01")]
    Http01,
    /// A handshake on port 443, which any listener with `tls: auto` completes.
    #[serde(rename = "tls-alpn-01")]
    TlsAlpn01,
}

impl ChallengeType {
    /// The name in the config and in ACME.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http01 => "http-01",
            Self::TlsAlpn01 => "tls-alpn-01",
        }
    }
}

impl fmt::Display for ChallengeType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
