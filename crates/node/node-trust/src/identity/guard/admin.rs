//! The guard of the admin port.

use admin::{Access, AdminGuard, Revoked};
use mesh_identity::{IdentityId, Role};
use tls::{ClientIdentity, PeerCertificate};

use crate::identity::verifier::{Verdict, Verifier};

/// Gives full access to servers, admins, viewers and the node itself, and the status to monitors.
pub struct AdminPortGuard {
    pub verifier: Verifier,
    pub own_id: IdentityId,
    /// Whether every client may read `/metrics`.
    pub public_metrics: bool,
}

impl AdminPortGuard {
    fn access_of(&self, peer: &PeerCertificate) -> Option<Access> {
        // A handshake that began before its root was dropped can complete afterwards.
        if !self.verifier.trusts_root_of(peer) {
            return None;
        }
        let role = match self.verifier.verify(peer) {
            Verdict::Registered(caller) => caller.role(),
            Verdict::ListedServer => Role::Server,
            Verdict::Rejected => return None,
            Verdict::Unknown(_) if self.verifier.registry().is_some() => return None,
            // Agents have no pinned keys, and a server needs monitoring most when its store has
            // failed. Both rely on the CA and the list of removals.
            Verdict::Unknown(id) if id.id == self.own_id => return Some(Access::Full),
            Verdict::Unknown(id) => id.role,
        };
        match role {
            Role::Server | Role::Admin | Role::Viewer => Some(Access::Full),
            Role::Monitor => Some(Access::Status),
            Role::Agent | Role::Xds => None,
        }
    }
}

impl AdminGuard for AdminPortGuard {
    fn access(&self, client: &ClientIdentity) -> Option<Access> {
        let by_identity = client.certificate().and_then(|peer| self.access_of(peer));
        Some(match by_identity {
            Some(access) => access,
            None if client.has_file_certificate() => Access::Full,
            None if self.public_metrics => Access::Metrics,
            None => Access::Health,
        })
    }

    fn revoked(&self, client: &ClientIdentity) -> Revoked {
        Box::pin(self.verifier.clone().root_dropped(client.clone()))
    }

    fn name(&self, client: &ClientIdentity) -> Option<String> {
        match self.verifier.verify(client.certificate()?) {
            Verdict::Registered(caller) => Some(caller.record.name.to_string()),
            _ => None,
        }
    }
}
