//! The trust document: which roots and servers a node or a login trusts.

use std::sync::Arc;

use model::{HostPort, MeshId, NodeId, NodeName};
use serde::{Deserialize, Serialize};
use tls::{PeerCertificate, ServerCheck};

use crate::ca::{AnchorRecord, CaRecord};
use crate::certificate::Certificate;
use crate::id::{IdentityId, Role, SpiffeId, TrustDomain};
use crate::key::Fingerprint;
use crate::record::{Addresses, IdentityRecord};
use crate::recovery::RecoveryPublicKey;
use crate::removals::Removals;

/// A trust document that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("invalid trust document: {0}")]
pub struct InvalidTrust(serde_json::Error);

/// The public state of a mesh's identities, as of one store revision. Nothing in it is secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// The store revision of the last change to the records that it was made from.
    pub revision: i64,
    /// The mesh's id.
    pub mesh_id: MeshId,
    /// The trust domain of the mesh's SPIFFE ids.
    pub trust_domain: TrustDomain,
    /// Whether the mesh still accepts the credentials that it had before the built-in CA.
    #[serde(default)]
    pub adopting: bool,
    /// The root that signs new certificates.
    pub active_root: Certificate,
    /// The root that is about to become active.
    pub next_root: Option<Certificate>,
    /// The root that was active before, and is still trusted.
    pub previous_root: Option<Certificate>,
    /// See [`CaRecord::history`].
    pub history: Vec<Certificate>,
    /// The servers, ordered by name.
    pub servers: Vec<Server>,
    /// The identities that were removed recently.
    pub removals: Removals,
    /// What applications trust. A server of version 0.2 omits it.
    pub anchor: Option<AnchorRecord>,
    /// The key that vouches for a restored mesh.
    pub recovery_key: Option<RecoveryPublicKey>,
    /// Roughly how many nodes the mesh has, by which they pace their dials. It is 0 in a small mesh,
    /// and from a server before version 0.4.
    #[serde(default)]
    pub mesh_size: u32,
}

/// A server in the trust document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// Its identity's id.
    pub id: IdentityId,
    /// Its name.
    pub name: NodeName,
    /// Its pinned key.
    pub key: Fingerprint,
    /// Its node id, once that is known.
    pub node_id: Option<NodeId>,
    /// Its addresses.
    pub addresses: Addresses,
}

/// Why a server's certificate is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listing {
    /// The server is listed with this key.
    Listed(IdentityId),
    /// A current root signed it, so the server may have joined after this document was made.
    Unlisted(IdentityId),
}

/// Why a certificate that chains to a trusted root is not accepted as a server's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UntrustedServer {
    /// It names another role or another trust domain.
    #[error("the certificate does not belong to a server of this mesh")]
    NotAServer,
    /// The server was removed.
    #[error("the server was removed from the mesh")]
    Removed,
    /// The server is listed with another key.
    #[error("the certificate's key is not the one that the server joined with")]
    WrongKey,
    /// The server is not listed, and its root is being retired.
    #[error("the server is unknown, and its certificate is from a retired root")]
    RetiredRoot,
}

impl Trust {
    /// Makes the document from the records. Identities other than servers are ignored.
    pub fn new<'a>(
        mesh_id: MeshId,
        revision: i64,
        ca: &CaRecord,
        identities: impl IntoIterator<Item = &'a IdentityRecord>,
        removals: Removals,
    ) -> Self {
        let mut servers: Vec<_> = identities
            .into_iter()
            .filter(|identity| identity.role == Role::Server)
            .map(|identity| Server {
                id: identity.id,
                name: identity.name.clone(),
                key: identity.public_key.fingerprint(),
                node_id: identity.node_id,
                addresses: identity.addresses.clone(),
            })
            .collect();
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        Self {
            revision,
            mesh_id,
            trust_domain: ca.trust_domain.clone(),
            adopting: ca.adopting,
            active_root: ca.active_root().clone(),
            next_root: ca.next_root().cloned(),
            previous_root: ca.previous_root().cloned(),
            history: ca.history().to_vec(),
            servers,
            removals,
            anchor: None,
            recovery_key: None,
            mesh_size: 0,
        }
    }

    /// The `mesh_size` for `nodes`. It is rounded up by at most a quarter, so that few joins
    /// change the document.
    pub fn round_size(nodes: usize) -> u32 {
        match nodes {
            0..=64 => 0,
            _ => nodes.next_multiple_of(nodes.next_power_of_two() / 8) as u32,
        }
    }

    /// The form in `trust` fields of the API.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the document is plain JSON")
    }

    /// Reads a `trust` field of the API.
    pub fn from_json(json: &[u8]) -> Result<Self, InvalidTrust> {
        serde_json::from_slice(json).map_err(InvalidTrust)
    }

    /// Whether this document should replace `current`. A mesh that was restored from a snapshot has
    /// a new id, and its revisions are not comparable.
    pub fn supersedes(&self, current: &Self) -> bool {
        // Version 0.2 saves a document without the fields that it does not know. An agent that
        // joins changes only the size.
        let age = |trust: &Self| (trust.revision, trust.anchor.is_some(), trust.mesh_size);
        self.trust_domain == current.trust_domain
            && (self.mesh_id != current.mesh_id || age(self) > age(current))
    }

    /// The trusted roots, the active one first.
    pub fn roots(&self) -> impl Iterator<Item = &Certificate> {
        self.current_roots().chain(&self.previous_root)
    }

    /// The trusted roots that are not being retired.
    pub(crate) fn current_roots(&self) -> impl Iterator<Item = &Certificate> {
        std::iter::once(&self.active_root).chain(&self.next_root)
    }

    /// The trusted roots as a PEM bundle.
    pub fn roots_pem(&self) -> String {
        self.roots().map(Certificate::pem).collect()
    }

    /// The history as a PEM bundle.
    pub fn history_pem(&self) -> String {
        self.history.iter().map(Certificate::pem).collect()
    }

    /// The anchor and its signatures of later roots, as a PEM bundle.
    pub fn anchor_chain_pem(&self) -> String {
        self.anchor.iter().map(AnchorRecord::to_pem).collect()
    }

    /// The root that stays usable for longest: the anchor, if the mesh has one yet.
    pub fn lasting_root(&self) -> &Certificate {
        self.anchor
            .as_ref()
            .map_or(&self.active_root, |it| &it.certificate)
    }

    /// Whether `root` is one of the mesh's roots, as far back as the history goes.
    pub fn has_had_root(&self, root: Fingerprint) -> bool {
        let mut known = self
            .roots()
            .chain(&self.history)
            .chain([self.lasting_root()]);
        known.any(|it| it.fingerprint() == root)
    }

    /// The server with the identity `id`.
    pub fn server(&self, id: IdentityId) -> Option<&Server> {
        self.servers.iter().find(|server| server.id == id)
    }

    /// The client addresses of the servers.
    pub fn client_addresses(&self) -> impl Iterator<Item = &HostPort> {
        self.servers
            .iter()
            .filter_map(|server| server.addresses.client.as_ref())
    }

    /// Decides whether a certificate that chains to a trusted root is a server's.
    ///
    /// A removed server still has the key of the root that is being retired, and could issue itself
    /// a new id. So that root vouches only for listed servers.
    pub fn check_server(&self, peer: &PeerCertificate) -> Result<Listing, UntrustedServer> {
        let id = match peer.uri.parse::<SpiffeId>() {
            Ok(id) if id.role == Role::Server && id.trust_domain == self.trust_domain => id.id,
            _ => return Err(UntrustedServer::NotAServer),
        };
        let is_issuer = |root: &Certificate| root.fingerprint().0 == peer.root_hash;
        match self.server(id) {
            Some(server) if server.key.0 == peer.key_hash => Ok(Listing::Listed(id)),
            Some(_) => Err(UntrustedServer::WrongKey),
            None if self.removals.get(id).is_some() => Err(UntrustedServer::Removed),
            None if self.current_roots().any(is_issuer) => Ok(Listing::Unlisted(id)),
            None => Err(UntrustedServer::RetiredRoot),
        }
    }

    /// [`check_server`](Self::check_server) for a dialer, with the document as it is now.
    pub fn server_check(&self) -> ServerCheck {
        let trust = self.clone();
        Arc::new(move |peer| {
            trust
                .check_server(peer)
                .map(drop)
                .map_err(|error| error.to_string())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::KeyPair;
    use crate::testing::{NOW, TestCa, identity};

    #[test]
    fn servers_are_checked_by_key_removal_and_root() {
        let (key, other_key) = (KeyPair::generate(), KeyPair::generate());
        let mut ca = TestCa::new();
        let old_root = ca.record.active_root().fingerprint();
        ca.advance(NOW);
        ca.advance(NOW);
        let new_root = ca.record.active_root().fingerprint();
        let mut removals = Removals::default();
        removals.add(&identity(2, Role::Server, &key), NOW);
        let identities = [
            identity(1, Role::Server, &key),
            identity(3, Role::Agent, &key),
        ];
        let trust = Trust::new(MeshId(1), 1, &ca.record, &identities, removals);
        assert_eq!(Trust::from_json(&trust.to_json()).unwrap(), trust);

        let check = |path: &str, id, key: &KeyPair, root: Fingerprint| {
            trust.check_server(&PeerCertificate {
                uri: format!("spiffe://{path}/{}", IdentityId(id)),
                key_hash: key.public_key().fingerprint().0,
                root_hash: root.0,
                not_before: 0,
                not_after: 0,
            })
        };
        let server = "test.skein/server";
        assert_eq!(
            check(server, 1, &key, old_root),
            Ok(Listing::Listed(IdentityId(1)))
        );
        assert_eq!(
            check(server, 1, &other_key, new_root),
            Err(UntrustedServer::WrongKey)
        );
        assert_eq!(
            check(server, 2, &key, new_root),
            Err(UntrustedServer::Removed)
        );
        assert_eq!(
            check(server, 9, &key, new_root),
            Ok(Listing::Unlisted(IdentityId(9)))
        );
        assert_eq!(
            check(server, 9, &key, old_root),
            Err(UntrustedServer::RetiredRoot)
        );
        assert_eq!(
            check("test.skein/agent", 3, &key, new_root),
            Err(UntrustedServer::NotAServer)
        );
        assert_eq!(
            check("other/server", 1, &key, new_root),
            Err(UntrustedServer::NotAServer)
        );
    }
}
