//! The `certificates` view, which has no parameters.

use serde::{Deserialize, Serialize};

use crate::view::common::{Health, Origin};

/// Every certificate that the mesh uses.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Certificates {
    /// Where the view comes from.
    pub origin: Origin,
    /// The worst first, then by expiry.
    pub certificates: Vec<CertificateRow>,
}

/// One certificate.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CertificateRow {
    /// `managed`, `secret`, `file`, `node`, `service` or `ca`.
    pub kind: String,
    /// The host, Secret, file, node or service.
    pub name: String,
    /// The issuer, where it is known.
    pub issuer: String,
    /// `pending`, `valid`, `expiring`, `renewing`, `failing`, `expired` or `unused`.
    pub state: String,
    /// Whether it needs attention. A short lifetime alone does not.
    pub health: Health,
    /// The listeners, clusters or nodes that use it.
    pub used_by: Vec<String>,
    /// When it expires.
    pub not_after_ms: Option<u64>,
    /// When a managed certificate's next renewal or retry is due.
    pub next_attempt_ms: Option<u64>,
    /// Why the last attempt failed.
    pub last_error: Option<String>,
}
