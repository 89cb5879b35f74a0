//! Decides whose certificate a client has presented. TLS has already verified its chain.
//!
//! The local registry decides nearly every case. Before the store is open, the saved trust document
//! vouches for servers. An identity that neither knows may be new, so the leader is asked.

use std::sync::{Arc, OnceLock};

use mesh_identity::{IdentityId, IdentityRecord, Listing, Role, SpiffeId, Trust, UntrustedServer};
use tls::{ClientIdentity, PeerCertificate};
use tokio::sync::watch;
use tonic::Status;

use crate::identity::presence::Presence;
use crate::identity::registry::{Registry, RegistryWatch};
use crate::identity::{ca_state, errors, stored};
use crate::records::Records;

/// The identity behind a call, which the guard adds to the call's extensions.
#[derive(Debug, Clone)]
pub struct MeshCaller {
    pub id: IdentityId,
    pub record: Arc<IdentityRecord>,
}

/// What is known about a certificate.
#[derive(Debug, Clone)]
pub enum Verdict {
    /// Its identity exists, with this key.
    Registered(MeshCaller),
    /// There is no registry yet, and the trust document lists this server.
    ListedServer,
    /// Its identity was removed, or has another key.
    Rejected,
    /// This node has not heard of its identity.
    Unknown(SpiffeId),
}

/// Verifies certificates for all ports of one node. Cheap to clone.
#[derive(Clone)]
pub struct Verifier {
    /// The node's own trust document, which a renewal may have made newer than its store.
    trust: watch::Receiver<Arc<Trust>>,
    registry: watch::Sender<Option<Arc<Registry>>>,
    /// Set once the store is open, so never on an agent.
    records: Arc<OnceLock<Records>>,
    pub presence: Presence,
}

impl Verifier {
    pub fn new(trust: watch::Receiver<Arc<Trust>>) -> Self {
        Self {
            trust,
            registry: watch::Sender::new(None),
            records: Arc::default(),
            presence: Presence::default(),
        }
    }

    /// Connects the store, and returns where to publish its registry.
    pub fn attach(&self, records: Records) -> watch::Sender<Option<Arc<Registry>>> {
        // The store opens only once.
        let _ = self.records.set(records);
        self.registry.clone()
    }

    pub fn registry(&self) -> Option<Arc<Registry>> {
        self.registry.borrow().clone()
    }

    pub fn subscribe(&self) -> RegistryWatch {
        self.registry.subscribe()
    }

    pub fn is_leader(&self) -> bool {
        self.records.get().is_some_and(Records::is_leader)
    }

    /// Whether the trust document allows `peer` to be a server that joined after it was made.
    pub(crate) fn may_be_new_server(&self, peer: &PeerCertificate) -> bool {
        self.trust.borrow().check_server(peer).is_ok()
    }

    /// The verdict from local state.
    pub fn verify(&self, peer: &PeerCertificate) -> Verdict {
        let (trust, registry) = (self.trust.borrow(), self.registry.borrow());
        let is_removed = |trust: &Trust, id| trust.removals.get(id).is_some();
        if let Some(record) = registry.as_ref().and_then(|registry| registry.find(peer)) {
            return match is_removed(&trust, record.id) {
                true => Verdict::Rejected,
                false => Verdict::Registered(MeshCaller::of(Arc::clone(record))),
            };
        }
        let id = peer.uri.parse::<SpiffeId>().ok();
        let Some(id) = id.filter(|id| id.trust_domain == trust.trust_domain) else {
            return Verdict::Rejected;
        };
        let stored_trust = registry.as_ref().map(|registry| &registry.trust);
        if is_removed(&trust, id.id) || stored_trust.is_some_and(|it| is_removed(it, id.id)) {
            return Verdict::Rejected;
        }
        let is_ahead = stored_trust.is_none_or(|stored| trust.supersedes(stored));
        match trust.check_server(peer) {
            Ok(Listing::Listed(_)) if is_ahead => Verdict::ListedServer,
            Err(UntrustedServer::WrongKey) => Verdict::Rejected,
            _ => Verdict::Unknown(id),
        }
    }

    /// Looks up an identity that this node has not heard of, with a linearizable read. Returns
    /// `None` if it does not exist.
    ///
    /// # Errors
    /// `Unavailable` without an open store or a leader.
    pub async fn look_up(
        &self,
        id: &SpiffeId,
        peer: &PeerCertificate,
    ) -> Result<Option<MeshCaller>, Status> {
        let records = self.records.get().ok_or_else(errors::not_ready)?;
        let image = records.image().await?;
        // A mesh that is being founded has a leader before it has identities.
        ca_state::ca(&image)?;
        let record = stored::identity(&image, id.id).map(|stored| stored.value);
        let is_same = |record: &IdentityRecord| {
            record.role == id.role && record.public_key.fingerprint().0 == peer.key_hash
        };
        Ok(record
            .filter(is_same)
            .map(|record| MeshCaller::of(Arc::new(record))))
    }

    /// Whether the root that vouched for `peer` in its handshake is still trusted.
    pub(crate) fn trusts_root_of(&self, peer: &PeerCertificate) -> bool {
        let trust = self.trust.borrow();
        trust.roots().any(|it| it.fingerprint().0 == peer.root_hash)
    }

    /// Resolves once that no longer holds for the certificate of `client`, if it has one.
    pub(crate) async fn root_dropped(self, client: ClientIdentity) {
        let mut trust = self.trust.clone();
        while (client.certificate()).is_none_or(|peer| self.trusts_root_of(peer)) {
            if trust.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Resolves once the identity of `peer` is rejected. Each connection polls this while it is open.
    pub async fn rejected(self, peer: PeerCertificate) {
        let (mut trust, mut registry) = (self.trust.clone(), self.subscribe());
        let mut connection = None;
        loop {
            trust.mark_unchanged();
            registry.mark_unchanged();
            match self.verify(&peer) {
                Verdict::Rejected => return,
                Verdict::Registered(caller) => {
                    connection.get_or_insert_with(|| self.presence.connect(caller.id));
                }
                Verdict::Unknown(id) if matches!(self.look_up(&id, &peer).await, Ok(None)) => {
                    return;
                }
                _ => {}
            }
            // `self` keeps the registry's sender alive.
            tokio::select! {
                Ok(()) = trust.changed() => {}
                _ = registry.changed() => {}
            }
        }
    }
}

impl MeshCaller {
    /// Whether its token prescribed its name. Otherwise it chose the name itself.
    pub fn is_name_granted(&self) -> bool {
        let granted = self.record.labels.get(super::tokens::NAME_LABEL);
        granted.is_some_and(|name| name == self.record.name.as_str())
    }

    fn of(record: Arc<IdentityRecord>) -> Self {
        let id = record.id;
        Self { id, record }
    }

    pub fn role(&self) -> Role {
        self.record.role
    }
}

#[cfg(test)]
mod tests {
    use mesh_identity::{
        CERTIFICATE_TTL_DEFAULT, CaRecord, KeyPair, Removals, TrustDomain, record_key,
    };
    use model::{MeshId, NodeId};
    use node_base::options::NodeOptions;
    use store_mvcc::{Machine, Proposal};

    use super::*;
    use crate::identity::founding::server_record;
    use crate::records::Change;
    use crate::secrets::data_keys::DataKeys;

    #[test]
    fn a_certificate_counts_only_with_its_pinned_key_and_role() {
        let domain = TrustDomain::generate();
        let (ca, _) = CaRecord::generate(domain.clone(), CERTIFICATE_TTL_DEFAULT, 1000).unwrap();
        let options = NodeOptions::new("n1".parse().unwrap());
        let server = server_record(&options, NodeId(1), &KeyPair::generate(), 0);
        let viewer = IdentityRecord {
            role: Role::Viewer,
            ..server_record(&options, NodeId(2), &KeyPair::generate(), 0)
        };
        let trust = Trust::new(MeshId(1), 0, &ca, [&server], Removals::default());
        let trust = watch::Sender::new(Arc::new(trust));
        let verifier = Verifier::new(trust.subscribe());
        let verify = |role: &str, id: &IdentityRecord, key: &IdentityRecord| {
            verifier.verify(&PeerCertificate {
                uri: format!("spiffe://{domain}/{role}/{}", id.id),
                key_hash: key.public_key.fingerprint().0,
                root_hash: ca.active_root().fingerprint().0,
                not_before: 0,
                not_after: u64::MAX,
            })
        };
        assert!(matches!(
            verify("server", &server, &server),
            Verdict::ListedServer
        ));
        assert!(matches!(
            verify("viewer", &viewer, &viewer),
            Verdict::Unknown(_)
        ));

        let mut machine = Machine::new();
        let change = Change::new()
            .put(record_key::CA, &ca, None)
            .put(&record_key::identity(server.id), &server, None)
            .put(&record_key::identity(viewer.id), &viewer, None);
        let outcome = machine.apply(&Proposal::internal(change.into_command()));
        outcome.result.unwrap();
        let registry = Registry::of(
            &machine.image(),
            MeshId(1),
            &DataKeys::for_test(),
            &Default::default(),
        );
        verifier.registry.send_replace(registry.map(Arc::new));
        assert!(matches!(
            verify("viewer", &viewer, &viewer),
            Verdict::Registered(_)
        ));
        assert!(matches!(
            verify("admin", &viewer, &viewer),
            Verdict::Unknown(_)
        ));
        assert!(matches!(
            verify("viewer", &viewer, &server),
            Verdict::Unknown(_)
        ));
        assert!(matches!(
            verify("server", &server, &viewer),
            Verdict::Rejected
        ));

        // A renewal can bring news of a removal that the local store has not applied.
        trust.send_modify(|trust| Arc::make_mut(trust).removals.add(&viewer, 0));
        assert!(matches!(
            verify("viewer", &viewer, &viewer),
            Verdict::Rejected
        ));
    }
}
