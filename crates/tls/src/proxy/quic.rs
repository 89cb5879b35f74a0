//! The server side of a QUIC handshake (RFC 9001), with a listener's certificates, client
//! requirements and tickets. Early data is never accepted.
//!
//! The QUIC library protects packets itself, so it receives rustls's keys as they are.

use std::fmt;
use std::sync::Arc;

use rustls::quic::{KeyChange, Keys, PacketKeySet, Secrets, ServerConnection, Space, Version};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{HandshakeKind, ServerConfig};

use crate::error::connection::TlsError;
use crate::provider::provider;
use crate::proxy::downstream::ServerContext;
use crate::proxy::managed::ServerCertificate;
use crate::proxy::session::Negotiated;
use crate::proxy::sni::SniResolver;
use crate::proxy::tickets::Ticketer;
use crate::x509::xfcc::PeerIdentity;

type Choose = dyn Fn(Option<&str>) -> Option<ServerCertificate> + Send + Sync;

/// The TLS config of a QUIC handshake. The default has no certificate.
pub struct QuicContext {
    config: ServerConfig,
    choose: Arc<Choose>,
    ticketer: Option<Ticketer>,
}

/// A QUIC handshake, without I/O.
pub struct QuicSession {
    connection: ServerConnection,
    next_secrets: Option<Secrets>,
}

impl QuicContext {
    /// For a server name or none, `choose` may return a certificate to present instead of those of
    /// `context`.
    pub fn new(
        context: &ServerContext,
        alpn: &str,
        choose: impl Fn(Option<&str>) -> Option<ServerCertificate> + Send + Sync + 'static,
    ) -> Self {
        let mut config = context.config();
        config.alpn_protocols = vec![alpn.into()];
        config.max_early_data_size = 0;
        Self {
            config,
            choose: Arc::new(choose),
            ticketer: context.ticketer(),
        }
    }

    /// Starts a QUIC version 1 handshake that sends these transport parameters.
    pub fn session(&self, parameters: Vec<u8>) -> QuicSession {
        let (mut config, ticketer) = (self.config.clone(), self.ticketer.clone().map(Arc::new));
        if let Some(ticketer) = ticketer.clone() {
            config.ticketer = ticketer;
        }
        config.cert_resolver = Arc::new(Resolver {
            choose: Arc::clone(&self.choose),
            fallback: Arc::clone(&config.cert_resolver),
            ticketer,
        });
        let connection = ServerConnection::new(Arc::new(config), Version::V1, parameters);
        QuicSession {
            connection: connection.expect("every config supports TLS 1.3, without early data"),
            next_secrets: None,
        }
    }

    /// For the QUIC library, which derives the keys of Initial packets from its cipher suites.
    pub fn into_config(self) -> Arc<ServerConfig> {
        Arc::new(self.config)
    }
}

impl Default for QuicContext {
    fn default() -> Self {
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports these versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SniResolver::new(Vec::new(), true)));
        Self {
            config,
            choose: Arc::new(|_| None),
            ticketer: None,
        }
    }
}

impl QuicSession {
    /// Processes the client's handshake data.
    ///
    /// # Errors
    /// The handshake has failed, and [`Self::alert`] may have the code to send.
    pub fn read(&mut self, received: &[u8]) -> Result<(), TlsError> {
        // The QUIC library passes on new data only from the space that the handshake has reached.
        let space = match (self.is_handshaking(), &self.next_secrets) {
            (true, None) => Space::Initial,
            (true, Some(_)) => Space::Handshake,
            (false, _) => Space::ApplicationData,
        };
        let result = self.connection.read_hs_in_space(received, space);
        let name = self.connection.server_name();
        result.map_err(|error| TlsError::from_rustls(&error).with_server_name(name))
    }

    /// The code of the fatal alert, after a failure.
    pub fn alert(&self) -> Option<u8> {
        self.connection.alert().map(u8::from)
    }

    /// Appends handshake data to `out`. Returns the keys for what follows, if they change.
    pub fn write(&mut self, out: &mut Vec<u8>) -> Option<Keys> {
        self.connection.write_hs(out).map(|change| match change {
            KeyChange::Handshake { keys } => keys,
            KeyChange::OneRtt { keys, next } => {
                self.next_secrets = Some(next);
                keys
            }
        })
    }

    /// The keys for the next key update (RFC 9001, 6).
    pub fn next_keys(&mut self) -> Option<PacketKeySet> {
        self.next_secrets.as_mut().map(Secrets::next_packet_keys)
    }

    /// The client's transport parameters, once they have arrived.
    pub fn transport_parameters(&self) -> Option<&[u8]> {
        self.connection.quic_transport_parameters()
    }

    /// Whether the handshake is still in progress.
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Whether the handshake resumed an earlier session.
    pub fn is_resumed(&self) -> bool {
        self.connection.handshake_kind() == Some(HandshakeKind::Resumed)
    }

    /// What the handshake agreed on, once it has got that far.
    pub fn negotiated(&self) -> Option<Negotiated> {
        Negotiated::new(&self.connection, self.connection.server_name())
    }

    /// The identity in the client's verified certificate, if it sent one.
    pub fn peer(&self) -> Option<PeerIdentity> {
        let leaf = self.connection.peer_certificates()?.first();
        // As over TCP, a ticket never supplies an identity.
        leaf.filter(|_| !self.is_resumed())
            .map(PeerIdentity::from_certificate)
    }
}

struct Resolver {
    choose: Arc<Choose>,
    fallback: Arc<dyn ResolvesServerCert>,
    /// That of this handshake. rustls resolves the certificate before it decrypts a ticket.
    ticketer: Option<Arc<Ticketer>>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        match (self.choose)(hello.server_name()) {
            Some(certificate) => {
                if let Some(ticketer) = &self.ticketer {
                    ticketer.bind_to(certificate.binding);
                }
                certificate.resolver().resolve(hello)
            }
            None => self.fallback.resolve(hello),
        }
    }
}

// These omit their contents, which include keys.
impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}

impl fmt::Debug for QuicContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QuicContext")
    }
}

impl fmt::Debug for QuicSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QuicSession")
    }
}
