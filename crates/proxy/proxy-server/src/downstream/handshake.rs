//! The handshakes that precede a listener's protocol: the PROXY protocol header, then TLS.
//!
//! Each has a timeout, and failures are counted by cause.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use proxy_config::compiled::{Listener, ProxyProtocol};
use proxy_filters::CountPermit;
use tls::{ACME_ALPN, ServerContext, TlsError, TlsErrorKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::certificates::managed::ManagedCertificates;
use crate::context::pacing::RequestPacer;
use crate::context::{ActiveListener, Worker, WorkerListener};
use crate::downstream::client_limit::admit_client;
use crate::downstream::report::Opening;
use crate::net::client_hello::{ClientHello, ClientHelloParser};
use crate::net::io::{HandshakeError, Stream};
use crate::net::proxy_protocol::{ProxyHeader, parse_header};
use crate::stats::counters::ListenerCounters;
use crate::stats::handshake::HandshakeFailure;

/// The content type of a TLS handshake record (RFC 8446, 5.1). No HTTP request starts with it.
const CONTENT_HANDSHAKE: u8 = 22;
/// The buffer size for a connection's first bytes. Most requests and handshakes fit.
const INITIAL_BUFFER_BYTES: usize = 2 * 1024;

/// A connection that is ready for its listener's protocol.
pub(crate) struct Prepared {
    pub(crate) stream: Stream,
    /// The client's address, which a PROXY header overrides.
    pub(crate) peer: SocketAddr,
    /// Must be kept until the connection closes.
    pub(crate) client_permit: Option<CountPermit>,
}

/// Reads the PROXY header, checks the client's connection limit and completes the TLS handshake, if
/// the listener has them. Returns `None` if the connection must be closed.
pub(crate) async fn prepare(
    worker: &Worker,
    listener: &WorkerListener,
    mut stream: TcpStream,
    peer: SocketAddr,
) -> Option<Prepared> {
    let (active, mut read_ahead) = (listener.active(), BytesMut::new());
    let peer = client_address(worker, &active, &mut stream, &mut read_ahead, peer).await?;
    let client_permit = admit_client(worker, listener, peer).ok()?;
    let stream = terminate_tls(worker, &active, stream, read_ahead, peer).await?;
    Some(Prepared {
        stream,
        peer,
        client_permit,
    })
}

async fn client_address(
    worker: &Worker,
    active: &ActiveListener,
    stream: &mut TcpStream,
    read_ahead: &mut BytesMut,
    mut peer: SocketAddr,
) -> Option<SocketAddr> {
    let counters = active.counters(worker.index);
    let settings = active.config.proxy_protocol.as_ref();
    let is_trusted = settings.is_none_or(|it| it.trusts(peer.ip()));
    let mode = settings.map(|it| it.mode);
    if !is_trusted && mode == Some(ProxyProtocol::Required) {
        tracing::debug!(
            %peer,
            "rejected a connection from outside the PROXY protocol's trusted sources"
        );
        counters.proxy_protocol_rejected.increment();
        Opening::new(worker, active, peer).rejected(&"not a trusted source of PROXY headers");
        return None;
    }
    // A PROXY header from an untrusted source is not interpreted.
    if let Some(mode) = mode.filter(|_| is_trusted) {
        let head_timeout = worker.routing().config.defaults.head_timeout;
        let header = read_proxy_header(stream, read_ahead, mode);
        match timeout(head_timeout, header).await {
            Ok(Ok(source)) => peer = source.unwrap_or(peer),
            Ok(Err(ProxyHeaderError::Closed)) => return None,
            Ok(Err(ProxyHeaderError::Rejected)) | Err(_) => {
                tracing::debug!(
                    %peer,
                    "rejected a connection without a valid PROXY protocol header"
                );
                counters.proxy_protocol_rejected.increment();
                Opening::new(worker, active, peer).rejected(&"no valid PROXY protocol header");
                return None;
            }
        }
    }
    Some(peer)
}

async fn terminate_tls(
    worker: &Worker,
    active: &ActiveListener,
    mut stream: TcpStream,
    mut read_ahead: BytesMut,
    peer: SocketAddr,
) -> Option<Stream> {
    let counters = active.counters(worker.index);
    match (&active.acceptor, &active.config.tls) {
        (Some(acceptor), Some(tls)) => {
            let handshake_timeout = tls.handshake_timeout;
            if tls.is_optional
                && !starts_with_tls(&mut stream, &mut read_ahead, handshake_timeout, counters)
                    .await?
            {
                return Some(Stream::with_read_ahead(stream, read_ahead));
            }
            let handshake = Handshake {
                listener: &active.config,
                acceptor,
                managed: &worker.managed_certificates,
                pacer: &worker.handshake_pacer,
            };
            accept_tls(
                stream,
                read_ahead,
                Opening::new(worker, active, peer),
                handshake,
                handshake_timeout,
                counters,
            )
            .await
        }
        (_, None) => Some(Stream::with_read_ahead(stream, read_ahead)),
        // The certificates are not loaded. Reject the client rather than fall back to plaintext.
        (None, Some(_)) => {
            let details = "the TLS handshake failed: the listener's certificates are not loaded";
            Opening::new(worker, active, peer).handshake_failed(&details);
            None
        }
    }
}

enum ProxyHeaderError {
    /// The peer closed the connection without sending anything.
    Closed,
    Rejected,
}

/// Reads the PROXY header and returns its source address, if it has one. Bytes after the header
/// stay in `read_ahead`.
async fn read_proxy_header(
    stream: &mut TcpStream,
    read_ahead: &mut BytesMut,
    mode: ProxyProtocol,
) -> Result<Option<SocketAddr>, ProxyHeaderError> {
    loop {
        match stream.read_buf(read_ahead).await {
            Ok(1..) => {}
            _ if read_ahead.is_empty() => return Err(ProxyHeaderError::Closed),
            _ => return Err(ProxyHeaderError::Rejected),
        }
        match parse_header(read_ahead) {
            ProxyHeader::Partial => {}
            ProxyHeader::Complete { source, bytes } => {
                read_ahead.advance(bytes);
                if bytes > INITIAL_BUFFER_BYTES {
                    // Otherwise the connection would keep the large buffer.
                    *read_ahead = BytesMut::from(&read_ahead[..]);
                }
                return Ok(source);
            }
            ProxyHeader::Absent if mode == ProxyProtocol::Optional => return Ok(None),
            ProxyHeader::Absent | ProxyHeader::Malformed => return Err(ProxyHeaderError::Rejected),
        }
    }
}

/// Detects TLS from the first byte. Returns `None` if no byte arrives.
async fn starts_with_tls(
    stream: &mut TcpStream,
    read_ahead: &mut BytesMut,
    handshake_timeout: Duration,
    counters: &ListenerCounters,
) -> Option<bool> {
    if read_ahead.is_empty() {
        read_ahead.reserve(INITIAL_BUFFER_BYTES);
        match timeout(handshake_timeout, stream.read_buf(read_ahead)).await {
            Ok(Ok(1..)) => {}
            Ok(_) => return None,
            Err(_) => {
                counters.handshake_failures[HandshakeFailure::TimedOut.index()].increment();
                return None;
            }
        }
    }
    Some(read_ahead.first() == Some(&CONTENT_HANDSHAKE))
}

/// What the server side of a TLS handshake chooses its certificate from.
#[derive(Clone, Copy)]
struct Handshake<'a> {
    listener: &'a Listener,
    acceptor: &'a ServerContext,
    managed: &'a ManagedCertificates,
    pacer: &'a RequestPacer,
}

impl Handshake<'_> {
    /// Returns `None` after a TLS-ALPN-01 validation, which carries no data (RFC 8737, 4).
    async fn run(
        self,
        mut stream: TcpStream,
        mut received: BytesMut,
    ) -> Result<Option<Stream>, HandshakeError> {
        if received.is_empty() {
            // A client that sends nothing takes no place in the queue. The handshake reports an error.
            let _ = stream.readable().await;
        }
        self.pacer.admit().await;
        let mut certificate = None;
        if self.listener.issuer().is_some()
            && let Some(hello) = read_client_hello(&mut stream, &mut received).await
        {
            let name = hello.server_name.as_deref();
            if hello.offers(ACME_ALPN)
                && let Some(challenge) = name.and_then(|name| self.managed.tls_challenge(name))
            {
                let mut stream = Stream::handshake(stream, &received, challenge.session()?).await?;
                let _ = stream.shutdown().await;
                return Ok(None);
            }
            certificate = match name {
                Some(name) if self.acceptor.has_certificate_for(name) => None,
                Some(name) => self.managed.for_name(self.listener, name),
                None => (stream.local_addr().ok())
                    .and_then(|local| self.managed.for_address(self.listener, local.ip())),
            };
        }
        let session = match &certificate {
            Some(certificate) => self.acceptor.session_with(certificate)?,
            None => self.acceptor.session()?,
        };
        Stream::handshake(stream, &received, session)
            .await
            .map(Some)
    }
}

/// Reads the ClientHello into `received`. If there is none, the handshake reports the reason.
pub(super) async fn read_client_hello(
    stream: &mut TcpStream,
    received: &mut BytesMut,
) -> Option<ClientHello> {
    let mut parser = ClientHelloParser::default();
    loop {
        if let Some(hello) = parser.parse(received).ok()? {
            return Some(hello);
        }
        received.reserve(INITIAL_BUFFER_BYTES);
        if stream.read_buf(received).await.ok()? == 0 {
            return None;
        }
    }
}

/// Runs the server side of the TLS handshake. A failure is logged and counted.
async fn accept_tls(
    stream: TcpStream,
    read_ahead: BytesMut,
    opening: Opening<'_>,
    handshake: Handshake<'_>,
    handshake_timeout: Duration,
    counters: &ListenerCounters,
) -> Option<Stream> {
    let peer = opening.client;
    let failure = match timeout(handshake_timeout, handshake.run(stream, read_ahead)).await {
        Ok(Ok(None)) => return None,
        Ok(Ok(Some(stream))) => {
            counters.handshakes.increment();
            opening.handshake_succeeded();
            if stream.session().is_some_and(|session| session.is_resumed()) {
                counters.handshakes_resumed.increment();
            }
            return Some(stream);
        }
        // A bare connect, such as a load balancer's TCP health check, is not a failure.
        Ok(Err(HandshakeError::ClosedBeforeStart)) => return None,
        Ok(Err(HandshakeError::Tls(cause))) => {
            report_tls_error(&opening, handshake.acceptor, &cause)
        }
        Ok(Err(HandshakeError::Closed(error))) => {
            tracing::debug!(%peer, %error, "connection closed during the TLS handshake");
            opening.handshake_failed(&"the client closed the connection during the TLS handshake");
            HandshakeFailure::Closed
        }
        Err(_) => {
            tracing::debug!(%peer, "TLS handshake timed out");
            opening.handshake_failed(&"the TLS handshake timed out (see handshake_timeout)");
            HandshakeFailure::TimedOut
        }
    };
    counters.handshake_failures[failure.index()].increment();
    None
}

/// Logs and reports a rejected handshake, and returns what to count it as.
pub(super) fn report_tls_error(
    opening: &Opening<'_>,
    acceptor: &ServerContext,
    cause: &TlsError,
) -> HandshakeFailure {
    let peer = opening.client;
    if acceptor.should_warn(cause) {
        tracing::warn!(%peer, error = %cause, "TLS handshake failed");
    } else {
        tracing::debug!(%peer, error = %cause, "TLS handshake failed");
    }
    let opening = Opening {
        server_name: cause.server_name(),
        ..*opening
    };
    opening.handshake_rejected(&fmt::from_fn(|f| {
        explain_tls_error(f, &opening.listener.config, acceptor, cause)
    }));
    HandshakeFailure::Tls(cause.kind())
}

/// Writes why a handshake failed. A missing certificate is explained by the listener's config.
fn explain_tls_error(
    f: &mut fmt::Formatter<'_>,
    listener: &Listener,
    acceptor: &ServerContext,
    cause: &TlsError,
) -> fmt::Result {
    const UNROUTED: &str = "no VirtualHost on this Listener has this domain";
    let is_unrouted = |name: &str| {
        let host = format!("{name}:{}", listener.bind.port());
        (listener.router()).is_some_and(|router| router.virtual_host(&host).is_none())
    };
    match (cause.kind(), cause.server_name()) {
        (TlsErrorKind::UnknownName, None) => {
            f.write_str("no certificate for a client that sends no server name (SNI)")
        }
        (TlsErrorKind::UnknownName, Some(name)) => {
            let reason = if acceptor.has_certificate_for(name) {
                "the client does not support the type of its key"
            } else if is_unrouted(name) {
                UNROUTED
            } else if listener.issuer().is_some() {
                "none has been issued (see skein cert list)"
            } else {
                "none of the Listener's certificates has this name"
            };
            write!(f, "no certificate for {name}: {reason}")
        }
        // The client has rejected the listener's default certificate.
        (TlsErrorKind::Alert, Some(name))
            if is_unrouted(name) && !acceptor.has_certificate_for(name) =>
        {
            write!(f, "the TLS handshake failed: {cause}; {UNROUTED}")
        }
        _ => write!(f, "the TLS handshake failed: {cause}"),
    }
}
