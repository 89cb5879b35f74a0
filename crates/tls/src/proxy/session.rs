//! A TLS connection without I/O: the caller moves bytes between it and the socket, in chunks of any
//! size.

mod records;

use std::fmt;
use std::io::{self, BufRead as _, IoSlice, Write as _};
use std::net::IpAddr;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};

use crate::error::connection::TlsError;
#[cfg(test)]
use crate::error::connection::TlsErrorKind;
use crate::error::warning_limit::WarningLimit;
use crate::x509::xfcc::PeerIdentity;
use records::RecordPosition;

/// One side of a TLS connection.
pub struct Session {
    connection: Connection,
    peer_closed: bool,
    /// Tracked for clients only.
    position: Option<RecordPosition>,
    /// Where a failed handshake is logged, and the server's address.
    log: Option<(Arc<FailureLog>, IpAddr)>,
}

/// What a handshake agreed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Negotiated {
    /// The name that a client sent to this server (SNI).
    pub server_name: Option<Box<str>>,
    /// `TLSv1.2` or `TLSv1.3`.
    pub version: &'static str,
    /// The IANA name of the cipher suite.
    pub cipher: &'static str,
}

impl Negotiated {
    pub(super) fn new(state: &rustls::CommonState, server_name: Option<&str>) -> Option<Self> {
        use rustls::CipherSuite as Suite;
        let version = match state.protocol_version()? {
            rustls::ProtocolVersion::TLSv1_2 => "TLSv1.2",
            _ => "TLSv1.3",
        };
        // Only for TLS 1.3 do the names in rustls differ from IANA's.
        let cipher = match state.negotiated_cipher_suite()?.suite() {
            Suite::TLS13_AES_128_GCM_SHA256 => "TLS_AES_128_GCM_SHA256",
            Suite::TLS13_AES_256_GCM_SHA384 => "TLS_AES_256_GCM_SHA384",
            Suite::TLS13_CHACHA20_POLY1305_SHA256 => "TLS_CHACHA20_POLY1305_SHA256",
            other => other.as_str()?,
        };
        Some(Self {
            server_name: server_name.map(Box::from),
            version,
            cipher,
        })
    }
}

/// Logs the failed handshakes with the endpoints of one cluster.
#[derive(Debug)]
pub(crate) struct FailureLog {
    cluster: String,
    limit: WarningLimit,
}

impl FailureLog {
    pub(crate) fn new(cluster: String) -> Self {
        Self {
            cluster,
            limit: WarningLimit::default(),
        }
    }

    fn record(&self, address: IpAddr, error: &TlsError) {
        if self.limit.allows(error.kind()) {
            tracing::warn!(cluster = %self.cluster, %address, %error, "a TLS handshake with an upstream failed");
        }
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The connection is omitted because it contains the keys.
        f.write_str("Session")
    }
}

impl Session {
    pub(crate) fn server(config: Arc<ServerConfig>) -> Result<Self, TlsError> {
        let connection =
            ServerConnection::new(config).map_err(|error| TlsError::from_rustls(&error))?;
        Ok(Self::new(connection.into()))
    }

    pub(crate) fn client(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        alpn: Vec<Vec<u8>>,
    ) -> Result<Self, TlsError> {
        let connection = ClientConnection::new_with_alpn(config, name, alpn);
        let connection = connection.map_err(|error| TlsError::from_rustls(&error))?;
        Ok(Self::new(connection.into()))
    }

    fn new(mut connection: Connection) -> Self {
        // The caller applies back-pressure: it writes pending records before sealing more.
        connection.set_buffer_limit(None);
        let is_client = matches!(connection, Connection::Client(_));
        Self {
            connection,
            peer_closed: false,
            position: is_client.then(RecordPosition::default),
            log: None,
        }
    }

    pub(crate) fn logging_to(mut self, log: Option<Arc<FailureLog>>, server: IpAddr) -> Self {
        self.log = log.map(|log| (log, server));
        self
    }

    fn failure(&self, error: &rustls::Error) -> TlsError {
        let failure = TlsError::from_rustls(error).with_server_name(self.server_name());
        if let Some((log, server)) = self.log.as_ref().filter(|_| self.is_handshaking()) {
            log.record(*server, &failure);
        }
        failure
    }

    /// Decrypts received bytes and passes the plaintext to `plain` in chunks.
    ///
    /// # Errors
    /// The connection is unusable. An alert may still be waiting to be written.
    pub fn open(
        &mut self,
        mut received: &[u8],
        mut plain: impl FnMut(&[u8]),
    ) -> Result<(), TlsError> {
        if let Some(position) = &mut self.position {
            position.advance(received);
        }
        while !received.is_empty() {
            // Data after `close_notify` is ignored.
            if self
                .connection
                .read_tls(&mut received)
                .map_err(TlsError::other)?
                == 0
            {
                break;
            }
            let state = self.connection.process_new_packets();
            let state = state.map_err(|error| self.failure(&error))?;
            self.peer_closed = state.peer_has_closed();
            if state.plaintext_bytes_to_read() == 0 {
                continue;
            }
            let mut reader = self.connection.reader();
            while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                let count = chunk.len();
                plain(chunk);
                reader.consume(count);
            }
        }
        Ok(())
    }

    /// Whether the handshake is still in progress.
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Whether the peer sent `close_notify`. Without it, EOF may be a truncation.
    pub fn peer_has_closed(&self) -> bool {
        self.peer_closed
    }

    /// Whether it is an orderly end if the transport closes now, without `close_notify`. Many
    /// servers close that way, so a client accepts it between two records; a server never does.
    pub fn accepts_eof(&self) -> bool {
        let position = self.position.as_ref();
        position.is_some_and(RecordPosition::is_between_records) && !self.is_handshaking()
    }

    /// Encrypts these slices, in order, into records that wait to be written.
    pub fn seal_all(&mut self, slices: &[IoSlice<'_>]) {
        let total: usize = slices.iter().map(|slice| slice.len()).sum();
        let sealed = self.connection.writer().write_vectored(slices);
        debug_assert_eq!(sealed.ok(), Some(total), "there is no limit");
    }

    /// Queues a `close_notify` alert.
    pub fn send_close_notify(&mut self) {
        self.connection.send_close_notify();
    }

    /// Whether records wait to be written.
    pub fn has_records(&self) -> bool {
        self.connection.wants_write()
    }

    /// Writes pending records with one call of `write_vectored`.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn write_records(&mut self, out: &mut dyn io::Write) -> io::Result<usize> {
        self.connection.write_tls(out)
    }

    /// The negotiated application protocol (RFC 7301).
    pub fn alpn(&self) -> Option<&[u8]> {
        self.connection.alpn_protocol()
    }

    /// Whether the handshake resumed an earlier session.
    pub fn is_resumed(&self) -> bool {
        self.connection.handshake_kind() == Some(rustls::HandshakeKind::Resumed)
    }

    /// What the handshake agreed on, once it has got that far.
    pub fn negotiated(&self) -> Option<Negotiated> {
        Negotiated::new(&self.connection, self.server_name())
    }

    fn server_name(&self) -> Option<&str> {
        match &self.connection {
            Connection::Server(server) => server.server_name(),
            Connection::Client(_) => None,
        }
    }

    /// The identity in the peer's verified certificate, if it sent one.
    pub fn peer(&self) -> Option<PeerIdentity> {
        self.peer_chain()
            .first()
            .map(PeerIdentity::from_certificate)
    }

    pub(super) fn peer_chain(&self) -> &[CertificateDer<'static>] {
        // Verified clients get no tickets, so an identity in one was forged by a holder of its key.
        if matches!(self.connection, Connection::Server(_)) && self.is_resumed() {
            return &[];
        }
        self.connection.peer_certificates().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod verification_tests;
