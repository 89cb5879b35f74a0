//! The guard of the admin port.

use admin::{Access, AdminGuard};
use mesh_identity::{IdentityId, Role};
use tls::{ClientIdentity, PeerCertificate};

use crate::trust::identity::verifier::{Verdict, Verifier};

/// Gives full access to servers, admins, viewers and the node itself.
pub(crate) struct AdminPortGuard {
    pub(crate) verifier: Verifier,
    pub(crate) own_id: IdentityId,
    /// Whether every client may read `/metrics`.
    pub(crate) public_metrics: bool,
}

impl AdminPortGuard {
    fn admits(&self, peer: &PeerCertificate) -> bool {
        match self.verifier.verify(peer) {
            Verdict::Registered(caller) => may_read(caller.role()),
            Verdict::ListedServer => true,
            Verdict::Rejected => false,
            // Agents have no pinned keys, and a server needs monitoring most when its store has
            // failed. Both rely on the CA and the list of removals.
            Verdict::Unknown(id) => {
                self.verifier.registry().is_none() && (may_read(id.role) || id.id == self.own_id)
            }
        }
    }
}

fn may_read(role: Role) -> bool {
    match role {
        Role::Server | Role::Admin | Role::Viewer => true,
        Role::Agent | Role::Xds => false,
    }
}

impl AdminGuard for AdminPortGuard {
    fn access(&self, client: &ClientIdentity) -> Option<Access> {
        let is_admitted = client.certificate().is_some_and(|peer| self.admits(peer));
        Some(if is_admitted || client.has_file_certificate() {
            Access::Full
        } else if self.public_metrics {
            Access::Metrics
        } else {
            Access::Health
        })
    }
}
