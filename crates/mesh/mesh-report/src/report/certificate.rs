//! The certificates that a node presents, apart from managed ones, which the store lists.

use serde::{Deserialize, Serialize};

/// One use of a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateUse {
    /// `secret`, `file`, `node`, `service` or `ca`.
    pub kind: String,
    /// The Secret, file, port, node, service or root.
    pub name: String,
    /// The issuer, where it is known.
    pub issuer: String,
    /// The listener or cluster that presents it, if any.
    pub resource: Option<String>,
    /// From when its expiry needs attention, in seconds since the Unix epoch.
    pub warn_after: u64,
    /// When it expires, in seconds since the Unix epoch. 0 if it has not been issued.
    pub not_after: u64,
    /// Why the last attempt to obtain it failed.
    pub last_error: Option<String>,
}
