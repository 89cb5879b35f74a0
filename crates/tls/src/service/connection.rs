//! The identities of both sides of a service connection.

use std::sync::Arc;

use crate::proxy::session::Session;
use crate::service::id::ServiceId;
use crate::service::trust::ServicePeer;
use crate::service::verifier::PeerVerifier;

/// Collects the peer's identity while a session's handshake runs.
#[derive(Debug)]
pub struct Handshake {
    pub(super) verifier: Arc<PeerVerifier>,
    pub(super) own: ServiceId,
    pub(super) own_uri: String,
    pub(super) own_not_after: u64,
    pub(super) version: u64,
}

/// A connection on which both sides have presented a service certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authenticated {
    /// This side's identity.
    pub own: ServiceId,
    /// The same as a SPIFFE id.
    pub own_uri: String,
    /// The other side.
    pub peer: ServicePeer,
    /// The last second in which both certificates are valid, since the Unix epoch.
    pub not_after: u64,
    /// The [version](super::ServiceCertificates::version) that the handshake began with.
    pub version: u64,
}

impl Handshake {
    /// Returns `None` unless `session`, which was created with this value, has completed its
    /// handshake.
    ///
    /// In TLS 1.3 a client completes first. That the server has accepted its certificate is known
    /// only when the server's first data arrives.
    pub fn finish(self, session: &Session) -> Option<Authenticated> {
        let peer = self.verifier.verified();
        let peer = peer.filter(|_| !session.is_handshaking())?.clone();
        Some(Authenticated {
            own: self.own,
            own_uri: self.own_uri,
            not_after: self.own_not_after.min(peer.not_after),
            peer,
            version: self.version,
        })
    }
}
