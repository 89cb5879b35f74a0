//! Decides which peers are accepted: by their root, their SPIFFE id, and the node's own check.

use std::fmt;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use webpki::KeyUsage;

use crate::error::connection::{TlsError, TlsErrorKind};
use crate::mesh::chain::{CA_CERTIFICATES_MAX, Roots};
use crate::mesh::credentials::{parse_cas, roots};
use crate::mesh::peer::KeyHash;
use crate::service::holder::Holder;
use crate::service::id::ServiceId;
use crate::source::LoadError;
use crate::x509::certificate::fingerprint;
use crate::x509::validity::date;

/// Decides whether a peer with a valid certificate may still use it, or returns the reason why not.
/// It runs on the proxy's workers, so it must not block.
pub type PeerCheck = Arc<dyn Fn(&ServicePeer) -> Result<(), String> + Send + Sync>;

/// The verified certificate of the other side of a service connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePeer {
    /// The service that it names.
    pub id: ServiceId,
    /// The same as a SPIFFE id, which needs no escaping in a header.
    pub uri: String,
    /// The node that it was issued to.
    pub node: Holder,
    /// Its SHA-256 fingerprint, in lower-case hexadecimal.
    pub fingerprint: String,
    /// The last second of its validity, since the Unix epoch.
    pub not_after: u64,
    root_hash: KeyHash,
}

/// What a node requires of the certificates of its peers.
pub struct ServiceTrust {
    pub(super) domain: String,
    /// The CA certificates to send, so that a peer that missed a rotation reaches its own root.
    pub(super) chain: Vec<CertificateDer<'static>>,
    roots: Roots,
    check: PeerCheck,
}

impl ServiceTrust {
    /// `roots_pem` and `history_pem` are as in [`MeshMaterial`](crate::MeshMaterial).
    ///
    /// # Errors
    /// [`LoadError`] names the part that is malformed.
    pub fn new(
        trust_domain: &str,
        roots_pem: &str,
        history_pem: &str,
        check: PeerCheck,
    ) -> Result<Self, LoadError> {
        let trusted = parse_cas("roots", roots_pem)?;
        let history = parse_cas("history", history_pem)?;
        let newest_first = history.iter().rev().filter(|ca| !trusted.contains(ca));
        let chain = trusted.iter().chain(newest_first).take(CA_CERTIFICATES_MAX);
        Ok(Self {
            domain: trust_domain.to_owned(),
            chain: chain.cloned().collect(),
            roots: roots(trusted)?,
            check,
        })
    }

    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: u64,
    ) -> Result<ServicePeer, TlsError> {
        let verified = self.roots.verify(leaf, sent, usage).map_err(|_| {
            let text = "the peer's certificate is not from a current root of this mesh's CA; check \
                        that both nodes reach a server";
            TlsError::new(TlsErrorKind::CertificateUntrusted, text.to_owned())
        })?;
        let id = ServiceId::from_uri(&verified.uri, &self.domain);
        let (id, node) = id.zip(Holder::of(leaf)).ok_or_else(|| {
            let text = "the peer's certificate is not that of a service of this mesh";
            TlsError::new(TlsErrorKind::CertificateName, text.to_owned())
        })?;
        if !(verified.not_before..=verified.not_after).contains(&now) {
            let text = format!(
                "the certificate of {id} on the node {} is valid only from {} to {}; check the \
                 clocks of both nodes, and that they reach a server",
                node.name,
                date(verified.not_before),
                date(verified.not_after)
            );
            return Err(TlsError::new(TlsErrorKind::CertificateExpired, text));
        }
        let peer = ServicePeer {
            id,
            uri: verified.uri,
            node,
            fingerprint: fingerprint(leaf),
            not_after: verified.not_after,
            root_hash: verified.root_hash,
        };
        self.check(&peer)
            .map_err(|reason| TlsError::new(TlsErrorKind::CertificateBad, reason))?;
        Ok(peer)
    }

    pub(super) fn check(&self, peer: &ServicePeer) -> Result<(), String> {
        (self.check)(peer)
    }

    /// Whether the root that vouched for `peer` at its handshake is still trusted.
    pub(super) fn has_root_of(&self, peer: &ServicePeer) -> bool {
        self.roots.contains(&peer.root_hash)
    }
}

impl fmt::Debug for ServiceTrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServiceTrust({})", self.domain)
    }
}
