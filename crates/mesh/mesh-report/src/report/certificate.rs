//! The certificates that a node presents, apart from managed ones, which the store lists.

use serde::{Deserialize, Serialize};

use crate::namespace::namespace_of;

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

impl CertificateUse {
    /// The namespace of its Secret or Service, or of the resource that names its file.
    pub fn namespace(&self) -> Option<&str> {
        match (self.kind.as_str(), self.name.as_str()) {
            ("service", "edge" | "skein:forward") => None,
            ("secret" | "service", name) => namespace_of(name),
            ("file", _) => self.user_namespace(),
            _ => None,
        }
    }

    /// The namespace of [`Self::resource`], which is `listener NAME` or `cluster NAME`.
    pub(crate) fn user_namespace(&self) -> Option<&str> {
        namespace_of(self.resource.as_ref()?.split_once(' ')?.1)
    }
}
