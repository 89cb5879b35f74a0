//! The service certificates of one node. The node fills them in, and the proxy makes sessions.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;

use crate::clock::now;
use crate::error::connection::{TlsError, TlsErrorKind};
use crate::load::material::{CertificatePem, certified_key};
use crate::mesh::credentials::source;
use crate::provider::provider;
use crate::proxy::session::Session;
use crate::service::connection::{Authenticated, Handshake};
use crate::service::id::ServiceId;
use crate::service::trust::ServiceTrust;
use crate::service::verifier::PeerVerifier;
use crate::source::LoadError;
use crate::x509::validity::date;

const ALPN: &[u8] = b"h2";

/// A node's service certificates, and what it requires of its peers. Clones share them.
///
/// Sessions use TLS 1.3 and HTTP/2, and are never resumed: every handshake verifies both sides.
#[derive(Clone, Default)]
pub struct ServiceCertificates(Arc<Shared>);

/// A session before its handshake.
#[derive(Debug)]
pub struct ServiceSession {
    /// The session, for the caller to drive.
    pub session: Session,
    /// Yields the identities afterwards.
    pub handshake: Handshake,
}

/// What must happen to an established connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionState {
    /// It may carry new requests.
    Valid,
    /// A certificate has expired or was replaced, or its root was. Open streams may finish, but new
    /// requests need a new connection.
    Outdated,
    /// One side has lost its identity, for this reason. Open streams must end too.
    Revoked(String),
}

#[derive(Default)]
struct Shared {
    state: watch::Sender<State>,
    /// Changes only while `state` is locked for writing, and can be read without that lock.
    version: AtomicU64,
}

#[derive(Default)]
struct State {
    trust: Option<Arc<ServiceTrust>>,
    own: HashMap<ServiceId, OwnCertificate>,
}

struct OwnCertificate {
    key: CertifiedKey,
    not_after: u64,
    /// The version that added it.
    since: u64,
}

impl ServiceCertificates {
    /// Replaces the requirements on peers. No session can be made before the first call.
    pub fn set_trust(&self, trust: ServiceTrust) {
        self.update(|state, _| state.trust = Some(Arc::new(trust)));
    }

    /// Adds or replaces the certificate of `id`. Both arguments are PEM.
    ///
    /// # Errors
    /// [`LoadError`] names the part that is malformed, and never quotes it.
    pub fn insert(&self, id: ServiceId, certificate: &str, key: &str) -> Result<(), LoadError> {
        let (key, validity) = certified_key(CertificatePem {
            chain_source: &source("certificate"),
            key_source: &source("key"),
            chain: certificate.as_bytes(),
            key: key.as_bytes(),
        })?;
        self.update(|state, since| {
            let own = OwnCertificate {
                key,
                not_after: validity.not_after,
                since,
            };
            state.own.insert(id, own);
        });
        Ok(())
    }

    /// Removes the certificate of `id`, which revokes its connections.
    pub fn remove(&self, id: &ServiceId) {
        self.update(|state, _| drop(state.own.remove(id)));
    }

    /// A number that changes whenever [`check`](Self::check) may have a new result, except by the
    /// passing of time. Reading it takes no lock.
    pub fn version(&self) -> u64 {
        self.0.version.load(Ordering::Acquire)
    }

    /// Resolves once the version differs from `seen`, and returns it.
    pub async fn changed(&self, seen: u64) -> u64 {
        self.wait_until(|_| self.version() != seen).await;
        self.version()
    }

    /// Resolves once there is a certificate for `own`, which may have expired. That of the edge
    /// arrives shortly after the first route that needs it.
    pub async fn wait_for(&self, own: &ServiceId) {
        self.wait_until(|state| state.own.contains_key(own)).await;
    }

    /// Starts a session as `own` with an instance of `expected`, sending `server_name` as SNI.
    ///
    /// # Errors
    /// This node has no valid certificate for `own`, or `server_name` is not a host name.
    pub fn client(
        &self,
        own: &ServiceId,
        expected: &ServiceId,
        server_name: &str,
    ) -> Result<ServiceSession, TlsError> {
        self.client_offering(own, expected, server_name, vec![ALPN.to_vec()])
    }

    /// Like [`client`](Self::client), for a query of the node itself, which also offers `protocol`.
    /// It presents the certificate that lasts longest. Returns `None` if none is valid.
    pub fn query(
        &self,
        expected: &ServiceId,
        server_name: &str,
        protocol: &str,
    ) -> Option<Session> {
        let own = {
            let state = self.0.state.borrow();
            let (id, _) = state.own.iter().max_by_key(|(_, it)| it.not_after)?;
            id.clone()
        };
        let protocols = vec![ALPN.to_vec(), protocol.as_bytes().to_vec()];
        let started = self.client_offering(&own, expected, server_name, protocols);
        Some(started.ok()?.session)
    }

    fn client_offering(
        &self,
        own: &ServiceId,
        expected: &ServiceId,
        server_name: &str,
        protocols: Vec<Vec<u8>>,
    ) -> Result<ServiceSession, TlsError> {
        let name = ServerName::try_from(server_name.to_owned()).map_err(TlsError::other)?;
        let (certificate, handshake) = self.begin(own, Some(expected.clone()))?;
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(handshake.verifier.clone())
            .with_client_cert_resolver(certificate);
        config.resumption = Resumption::disabled();
        let session = Session::client(Arc::new(config), name, protocols)?;
        Ok(ServiceSession { session, handshake })
    }

    /// Starts a session as `own` for an accepted connection. The client may be any service.
    ///
    /// # Errors
    /// This node has no valid certificate for `own`.
    pub fn server(&self, own: &ServiceId) -> Result<ServiceSession, TlsError> {
        let (certificate, handshake) = self.begin(own, None)?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .with_client_cert_verifier(handshake.verifier.clone())
            .with_cert_resolver(certificate);
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        let session = Session::server(Arc::new(config))?;
        Ok(ServiceSession { session, handshake })
    }

    /// Checks an established connection again. `now` is in seconds since the Unix epoch.
    pub fn check(&self, connection: &Authenticated, now: u64) -> ConnectionState {
        let state = self.0.state.borrow();
        let (Some(trust), Some(own)) = (&state.trust, state.own.get(&connection.own)) else {
            let reason = format!("this node no longer has the identity {}", connection.own);
            return ConnectionState::Revoked(reason);
        };
        if let Err(reason) = trust.check(&connection.peer) {
            return ConnectionState::Revoked(reason);
        }
        let is_replaced = own.since > connection.version;
        if is_replaced || now > connection.not_after || !trust.has_root_of(&connection.peer) {
            return ConnectionState::Outdated;
        }
        ConnectionState::Valid
    }

    /// The certificate to present, and the verifier of the peer.
    fn begin(
        &self,
        id: &ServiceId,
        expected: Option<ServiceId>,
    ) -> Result<(Arc<SingleCertAndKey>, Handshake), TlsError> {
        let state = self.0.state.borrow();
        let (Some(trust), Some(own)) = (&state.trust, state.own.get(id)) else {
            let text = format!("this node has no certificate for {id}; run `skein doctor`");
            return Err(TlsError::new(TlsErrorKind::NoCertificate, text));
        };
        if now() > own.not_after {
            let text = format!(
                "this node's certificate for {id} expired on {}; check that it reaches a server",
                date(own.not_after)
            );
            return Err(TlsError::new(TlsErrorKind::CertificateExpired, text));
        }
        let chain = own.key.cert.iter().chain(&trust.chain).cloned().collect();
        let key = CertifiedKey::new(chain, Arc::clone(&own.key.key));
        let handshake = Handshake {
            verifier: PeerVerifier::new(Arc::clone(trust), expected),
            own: id.clone(),
            own_uri: id.uri(&trust.domain),
            own_not_after: own.not_after,
            version: self.version(),
        };
        Ok((Arc::new(key.into()), handshake))
    }

    /// Applies `change`, which also receives the new version.
    fn update(&self, change: impl FnOnce(&mut State, u64)) {
        self.0.state.send_modify(|state| {
            change(state, self.0.version.fetch_add(1, Ordering::AcqRel) + 1);
        });
    }

    async fn wait_until(&self, condition: impl FnMut(&State) -> bool) {
        // `self` keeps the sender alive, so this cannot fail.
        let _ = self.0.state.subscribe().wait_for(condition).await;
    }
}

impl fmt::Debug for ServiceCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServiceCertificates(version {})", self.version())
    }
}
