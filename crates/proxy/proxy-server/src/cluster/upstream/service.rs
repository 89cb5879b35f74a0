//! Connects to an instance of a Service: mutual TLS with the service port of the instance's node.
//!
//! What the connection then carries is standard HTTP/2:
//!
//! | | on the wire |
//! |---|---|
//! | the instance | the SNI, `INSTANCE.SERVICE.NAMESPACE.skein` |
//! | a named port | its number, as a further label in front of that |
//! | an HTTP request | the same request |
//! | an upgrade | an extended CONNECT (RFC 8441) |
//! | a TCP connection | a CONNECT stream |
//! | nothing has reached the instance | RST_STREAM with REFUSED_STREAM |
//!
//! An application cannot cause that last reset, because its node passes no error code on.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use proxy_config::compiled::Caller;
use tls::service::{Authenticated, ServiceCertificates, ServiceSession};
use tls::{TlsError, TlsErrorKind};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::Upstream;
use super::connect_error::{ConnectDeadline, ConnectError};
use crate::cluster::pool::Endpoint;
use crate::cluster::pool::service_link::{
    CallerIdentity, ServiceLink, caller_id, limit_outage, service_id,
};
use crate::net::io::{Alpn, HandshakeError, ReadSize, Stream, reunite};
use crate::net::timer::Timer;

/// How many further instances a call is offered to while none has received it.
pub(crate) const REDELIVERIES_MAX: usize = 8;
/// How long a call waits for its caller's first certificate. That of the edge is requested only
/// when a route needs it.
const CERTIFICATE_WAIT: Duration = Duration::from_secs(2);

impl Upstream {
    /// The identity that `caller` presents, if this is a Service. `None` stands for the edge.
    pub(crate) fn identity_for<'a>(
        &self,
        caller: Option<&'a Caller>,
        certificates: &'a ServiceCertificates,
    ) -> Option<CallerIdentity<'a>> {
        self.cluster.service.as_ref().map(|_| CallerIdentity {
            caller: caller.unwrap_or(&Caller::Edge),
            certificates,
        })
    }

    /// The target of a CONNECT to the endpoint at this index, if it is an instance. The
    /// port means nothing, because the instance's node alone knows where it listens.
    pub(crate) fn tunnel_authority(&self, endpoint: usize) -> Option<String> {
        let instance = self.endpoints[endpoint].instance.as_ref()?;
        let host = self.cluster.service.as_ref()?.server_name(instance);
        Some(format!("{host}:1"))
    }
}

/// Waits briefly until the node has a certificate for `identity`.
pub(super) async fn wait_for_certificate(
    identity: CallerIdentity<'_>,
    timer: &mut Timer,
    deadline: ConnectDeadline<'_>,
) -> Result<(), ConnectError> {
    let (id, until) = (
        caller_id(identity.caller),
        Instant::now() + CERTIFICATE_WAIT,
    );
    let waited = timer.until(|| deadline.or(until), identity.certificates.wait_for(&id));
    waited.await.map_err(|_| ConnectError::NoCertificate)
}

/// Connects to `endpoint` as `identity`, and returns once its node has accepted that identity.
pub(super) async fn establish(
    upstream: &Upstream,
    endpoint: &Rc<Endpoint>,
    identity: Option<CallerIdentity<'_>>,
    is_connected: &Cell<bool>,
) -> Result<(Stream, ServiceLink), ConnectError> {
    let (Some(identity), Some(service), Some(instance)) =
        (identity, &upstream.cluster.service, &endpoint.instance)
    else {
        return Err(ConnectError::NoCertificate);
    };
    let (own, expected) = (caller_id(identity.caller), service_id(&service.name));
    let server_name = service.server_name(instance);
    let session = identity.certificates.client(&own, &expected, &server_name);
    let session = session.map_err(|error| {
        tracing::debug!(%error, "cannot call a service");
        ConnectError::NoCertificate
    })?;
    let socket = TcpStream::connect(upstream.shared.dialer.service_port(instance)).await;
    let socket = socket.map_err(ConnectError::Failed)?;
    is_connected.set(true);
    socket.set_nodelay(true).map_err(ConnectError::Failed)?;
    limit_outage(&socket, service.outage_timeout);
    let (stream, authenticated) = handshake(socket, session).await.map_err(|error| {
        // A failure starts or extends the back-off, so a series of them is logged once.
        if !endpoint.backoff.is_active(Instant::now()) {
            tracing::warn!(
                caller = %own,
                service = %expected,
                endpoint = &*endpoint.label,
                %error,
                "the TLS handshake with an instance's node failed"
            );
        }
        ConnectError::Tls(error.kind())
    })?;
    let link = ServiceLink::new(identity, authenticated, endpoint, service.outage_timeout);
    Ok((stream, link))
}

/// Why a handshake with a service port failed.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("{0}")]
    Tls(TlsError),
    #[error("the node closed the connection; it may no longer run this instance")]
    Closed,
    #[error("the peer did not negotiate HTTP/2; check the node's --service-bind")]
    NotHttp2,
}

impl LinkError {
    fn kind(&self) -> Option<TlsErrorKind> {
        match self {
            Self::Tls(error) => Some(error.kind()),
            Self::Closed => None,
            Self::NotHttp2 => Some(TlsErrorKind::Alpn),
        }
    }
}

async fn handshake(
    socket: TcpStream,
    ServiceSession { session, handshake }: ServiceSession,
) -> Result<(Stream, Authenticated), LinkError> {
    let stream = Stream::handshake(socket, &[], session).await;
    let stream = stream.map_err(|error| match error {
        HandshakeError::Tls(error) => LinkError::Tls(error),
        HandshakeError::ClosedBeforeStart | HandshakeError::Closed(_) => LinkError::Closed,
    })?;
    if stream.alpn() != Some(Alpn::Http2) {
        return Err(LinkError::NotHttp2);
    }
    let authenticated = stream.session().and_then(|it| handshake.finish(it));
    let authenticated = authenticated.ok_or(LinkError::Closed)?;
    // In TLS 1.3 the client finishes before the server has judged its certificate. A request sent
    // now could not be retried after a refusal, so wait for the server's SETTINGS.
    let (mut reader, writer) = stream.split();
    if reader.buffer.is_empty() {
        let refusal = |error: io::Error| error.downcast().map_or(LinkError::Closed, LinkError::Tls);
        if reader.fill(ReadSize::Small).await.map_err(refusal)? == 0 {
            return Err(LinkError::Closed);
        }
    }
    Ok((reunite(reader, writer), authenticated))
}
