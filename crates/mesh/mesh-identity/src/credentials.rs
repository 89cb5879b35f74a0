//! The credentials of one node or login, and the rule for accepting a renewal.

use std::sync::Arc;

use model::{HostPort, NodeName};
use serde::{Deserialize, Serialize};
use tls::{Dialer, LoadError, MeshCredentials, MeshMaterial};

use crate::ca::Subject;
use crate::certificate::Certificate;
use crate::gossip::GossipKeys;
use crate::id::{IdentityId, Role, SpiffeId};
use crate::key::{Fingerprint, KeyPair, PublicKey};
use crate::record::{IdentityRecord, Labels};
use crate::trust::Trust;

/// What a node or a login knows about itself. Only its addresses change after joining.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The identity's id.
    pub id: IdentityId,
    /// The identity's role.
    pub role: Role,
    /// The identity's name.
    pub name: NodeName,
    /// The labels from its token.
    pub labels: Labels,
    /// The host that a node advertised at its last start.
    pub advertise: Option<String>,
    /// Whether that host was detected rather than given; `None` until the node has run as 0.3.
    pub is_advertise_detected: Option<bool>,
    /// Whether the machine then had a default route on another interface.
    #[serde(default)]
    pub is_off_default_route: bool,
    /// Where a server's own machine reaches its client port, if NAT may hide the advertised address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_client_addr: Option<HostPort>,
    /// A server's latest `--tls-san`.
    #[serde(default)]
    pub tls_names: Vec<String>,
    /// The addresses from `--server`, at which to look for the servers besides the listed ones.
    #[serde(default)]
    pub servers: Vec<HostPort>,
    /// The root in the last token of `skein join` that was from this mesh. A unit repeats its token
    /// long after that root has left the CA's history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_root: Option<Fingerprint>,
}

impl Profile {
    /// The profile of the identity in `record`.
    pub fn of(record: &IdentityRecord, advertise: Option<String>) -> Self {
        Self {
            id: record.id,
            role: record.role,
            name: record.name.clone(),
            labels: record.labels.clone(),
            advertise,
            is_advertise_detected: None,
            is_off_default_route: false,
            local_client_addr: None,
            tls_names: Vec::new(),
            servers: Vec::new(),
            token_root: None,
        }
    }

    /// Whether a token with `root` is known to be from the mesh of `trust`.
    pub fn recognises_token(&self, trust: &Trust, root: Fingerprint) -> bool {
        self.token_root == Some(root) || trust.has_had_root(root)
    }

    /// What its certificates certify.
    pub fn subject<'a>(&'a self, public_key: &'a PublicKey, hosts: &'a [String]) -> Subject<'a> {
        Subject {
            id: self.id,
            role: self.role,
            name: &self.name,
            public_key,
            hosts,
        }
    }
}

/// Why a renewed certificate was not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RenewalError {
    /// It is for another identity or key.
    #[error("the new certificate is for another identity")]
    WrongIdentity,
    /// Its issuer has not yet applied a rotation that is already known here.
    #[error("the new certificate is from a root that is no longer trusted")]
    UntrustedRoot,
}

/// Everything with which a node or a login proves its identity and verifies the mesh.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The identity.
    pub profile: Profile,
    /// Its key, which never changes.
    pub key: KeyPair,
    /// Its latest certificate, which may have expired.
    pub certificate: Certificate,
    /// The latest trust document.
    pub trust: Trust,
    /// The latest gossip keys. A login has none.
    pub gossip_keys: Option<GossipKeys>,
}

impl Credentials {
    /// The identity's SPIFFE id.
    pub fn spiffe_id(&self) -> SpiffeId {
        SpiffeId {
            trust_domain: self.trust.trust_domain.clone(),
            role: self.profile.role,
            id: self.profile.id,
        }
    }

    /// Whether the certificate is due for renewal, or its root is being retired.
    pub fn needs_renewal(&self, now: u64) -> bool {
        let mut roots = self.trust.current_roots();
        self.certificate.needs_renewal(now)
            || !roots.any(|root| self.certificate.is_signed_by(root))
    }

    /// Takes `trust` unless it is older than the current document. Returns whether it did.
    ///
    /// A restored server lists no address until it has a leader. Taking that document would leave
    /// no server to get the next one from.
    pub fn update_trust(&mut self, trust: Trust) -> bool {
        let has_address = |trust: &Trust| trust.client_addresses().next().is_some();
        let is_dead_end = has_address(&self.trust) && !has_address(&trust);
        let is_newer = trust.supersedes(&self.trust) && !is_dead_end;
        if is_newer {
            // A mesh that was restored from a snapshot has the gossip keys of that time.
            if let Some(keys) = &mut self.gossip_keys
                && trust.mesh_id != self.trust.mesh_id
            {
                keys.version = 0;
            }
            self.trust = trust;
        }
        is_newer
    }

    /// Takes `keys` if they are newer than the current ones. Returns whether it did.
    pub fn update_gossip_keys(&mut self, keys: GossipKeys) -> bool {
        let is_newer = self
            .gossip_keys
            .as_ref()
            .is_none_or(|own| keys.version > own.version);
        if is_newer {
            self.gossip_keys = Some(keys);
        }
        is_newer
    }

    /// Takes a renewed certificate, and the trust document that came with it if that is newer.
    /// Nothing changes on an error.
    pub fn accept_renewal(
        &mut self,
        certificate: Certificate,
        trust: Trust,
    ) -> Result<(), RenewalError> {
        if certificate.spiffe_id() != Some(&self.spiffe_id())
            || *certificate.public_key() != self.key.public_key()
        {
            return Err(RenewalError::WrongIdentity);
        }
        let latest = if trust.supersedes(&self.trust) {
            &trust
        } else {
            &self.trust
        };
        if !latest.roots().any(|root| certificate.is_signed_by(root)) {
            return Err(RenewalError::UntrustedRoot);
        }
        self.update_trust(trust);
        self.certificate = certificate;
        Ok(())
    }

    /// Loads the credentials for TLS.
    pub fn to_tls(&self) -> Result<Arc<MeshCredentials>, LoadError> {
        self.with_material(MeshCredentials::with_anchor)
    }

    /// Makes `tls` use these credentials for new connections.
    pub fn update_tls(&self, tls: &MeshCredentials) -> Result<(), LoadError> {
        self.with_material(|material, anchor| tls.replace_with_anchor(material, anchor))
    }

    /// A dialer that presents the certificate, and accepts only servers of the mesh.
    pub fn dialer(&self) -> Result<Dialer, LoadError> {
        Ok(Dialer::mesh(self.to_tls()?, self.trust.server_check()))
    }

    fn with_material<T>(&self, load: impl FnOnce(MeshMaterial<'_>, &str) -> T) -> T {
        load(
            MeshMaterial {
                certificate: self.certificate.pem(),
                key: &self.key.to_pem(),
                roots: &self.trust.roots_pem(),
                history: &self.trust.history_pem(),
            },
            &self.trust.anchor_chain_pem(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, TestCa, identity};

    #[test]
    fn renewal_follows_a_rotation_and_never_goes_back() {
        let mut ca = TestCa::new();
        let mut credentials = ca.enroll(1, Role::Agent);
        let stale = credentials.clone();
        ca.advance(NOW);
        assert!(credentials.update_trust(ca.trust()));
        assert!(!credentials.needs_renewal(NOW));
        ca.advance(NOW);
        assert!(credentials.update_trust(ca.trust()));
        assert!(credentials.needs_renewal(NOW));

        ca.advance(NOW);
        credentials
            .accept_renewal(ca.renew(&stale, NOW), ca.trust())
            .unwrap();
        assert!(!credentials.needs_renewal(NOW));
        credentials.to_tls().unwrap();

        assert!(!credentials.update_trust(stale.trust.clone()));
        let from_lagging_server = credentials.accept_renewal(stale.certificate, stale.trust);
        assert_eq!(from_lagging_server, Err(RenewalError::UntrustedRoot));
        let other = ca.enroll(1, Role::Agent);
        let for_other_key = credentials.accept_renewal(other.certificate, other.trust);
        assert_eq!(for_other_key, Err(RenewalError::WrongIdentity));
        assert_eq!(credentials.trust, ca.trust());
    }

    #[test]
    fn a_document_without_any_address_is_not_taken() {
        let mut credentials = TestCa::new().enroll(1, Role::Agent);
        let server = identity(2, Role::Server, &KeyPair::generate());
        let mut server = crate::trust::Server {
            id: server.id,
            name: server.name,
            key: credentials.trust.active_root.fingerprint(),
            node_id: None,
            addresses: server.addresses,
        };
        let mut restored = credentials.trust.clone();
        (restored.mesh_id, restored.servers) = (model::MeshId(2), vec![server.clone()]);
        server.addresses.client = Some("127.0.0.1:2379".parse().unwrap());
        credentials.trust.servers = vec![server.clone()];
        assert!(!credentials.update_trust(restored.clone()));
        restored.servers = vec![server];
        assert!(credentials.update_trust(restored));
    }

    #[test]
    fn older_gossip_keys_are_accepted_only_from_a_restored_mesh() {
        let mut credentials = TestCa::new().enroll(1, Role::Agent);
        let keys = |version| GossipKeys {
            version,
            ..GossipKeys::generate()
        };
        assert!(credentials.update_gossip_keys(keys(4)));
        assert!(!credentials.update_gossip_keys(keys(1)));
        let mut restored = credentials.trust.clone();
        (restored.mesh_id, restored.revision) = (model::MeshId(2), 0);
        assert!(credentials.update_trust(restored));
        assert!(credentials.update_gossip_keys(keys(1)));
    }
}
