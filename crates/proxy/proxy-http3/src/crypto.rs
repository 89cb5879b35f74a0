//! Gives quinn the TLS sessions of the `tls` crate. Its own would hide the cipher, resumption and
//! the cause of a failure, which the logs and metrics report.

use std::any::Any;
use std::sync::{Arc, LazyLock, OnceLock};

use quinn_proto::crypto::rustls::QuicServerConfig;
use quinn_proto::crypto::{
    self, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, ServerConfig as _,
    UnsupportedVersion,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectionId, Side, TransportError, TransportErrorCode};
use tls::{Negotiated, PeerIdentity, QuicContext, QuicSession, TlsError};

pub(crate) const QUIC_VERSION: u32 = 1;

/// Protects Initial and Retry packets, which need no certificate.
pub(crate) static INITIAL: LazyLock<Arc<QuicServerConfig>> = LazyLock::new(|| {
    let config = QuicServerConfig::try_from(QuicContext::default().into_config());
    Arc::new(config.expect("the provider supports AES-128-GCM"))
});

/// The result of a handshake.
#[derive(Debug)]
pub struct Established {
    /// The server name and the cipher.
    pub negotiated: Option<Negotiated>,
    /// The identity in the client's verified certificate.
    pub peer: Option<PeerIdentity>,
    /// Whether it resumed an earlier session.
    pub is_resumed: bool,
}

/// The TLS config of one connection.
pub(crate) struct Handshake {
    pub(crate) context: QuicContext,
    pub(crate) failure: Arc<OnceLock<TlsError>>,
}

impl crypto::ServerConfig for Handshake {
    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        INITIAL.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        INITIAL.retry_tag(version, id, packet)
    }

    fn start_session(
        self: Arc<Self>,
        _: u32,
        parameters: &TransportParameters,
    ) -> Box<dyn crypto::Session> {
        let mut encoded = Vec::new();
        parameters.write(&mut encoded);
        Box::new(Session {
            tls: self.context.session(encoded),
            failure: self.failure.clone(),
        })
    }
}

struct Session {
    tls: QuicSession,
    failure: Arc<OnceLock<TlsError>>,
}

impl crypto::Session for Session {
    fn initial_keys(&self, id: &ConnectionId, _: Side) -> Keys {
        let keys = INITIAL.initial_keys(QUIC_VERSION, id);
        keys.expect("quinn supports QUIC version 1")
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        Some(Box::new(Established {
            negotiated: self.tls.negotiated(),
            peer: self.tls.peer(),
            is_resumed: self.tls.is_resumed(),
        }))
    }

    fn is_handshaking(&self) -> bool {
        self.tls.is_handshaking()
    }

    fn read_handshake(&mut self, received: &[u8]) -> Result<bool, TransportError> {
        let Err(error) = self.tls.read(received) else {
            return Ok(false);
        };
        let _ = self.failure.set(error);
        let code = self.tls.alert().map(TransportErrorCode::crypto);
        Err(code
            .unwrap_or(TransportErrorCode::PROTOCOL_VIOLATION)
            .into())
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        let read = |mut encoded: &[u8]| TransportParameters::read(Side::Server, &mut encoded);
        Ok(self.tls.transport_parameters().map(read).transpose()?)
    }

    fn write_handshake(&mut self, out: &mut Vec<u8>) -> Option<Keys> {
        self.tls.write(out).map(|keys| Keys {
            header: KeyPair {
                local: Box::new(keys.local.header),
                remote: Box::new(keys.remote.header),
            },
            packet: packet_keys(keys.local.packet, keys.remote.packet),
        })
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.tls
            .next_keys()
            .map(|it| packet_keys(it.local, it.remote))
    }

    // A server without 0-RTT needs none of the rest.

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        None
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        None
    }

    fn early_data_accepted(&self) -> Option<bool> {
        None
    }

    fn is_valid_retry(&self, _: &ConnectionId, _: &[u8], _: &[u8]) -> bool {
        false
    }

    fn export_keying_material(
        &self,
        _: &mut [u8],
        _: &[u8],
        _: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        Err(ExportKeyingMaterialError)
    }
}

fn packet_keys<K: PacketKey + 'static>(local: K, remote: K) -> KeyPair<Box<dyn PacketKey>> {
    KeyPair {
        local: Box::new(local),
        remote: Box::new(remote),
    }
}
