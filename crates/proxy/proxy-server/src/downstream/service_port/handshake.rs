//! The handshake on the service port. The server name selects an instance and its service's
//! certificate, and the client must present the certificate of a service or of the edge.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use proxy_config::compiled::parse_server_name;
use tls::service::{Authenticated, ServiceId, ServiceSession};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::health_query;
use crate::cluster::limit_outage;
use crate::context::{ActiveListener, Worker};
use crate::downstream::handshake::read_client_hello;
use crate::downstream::passthrough::UNRECOGNIZED_NAME;
use crate::downstream::report::Opening;
use crate::net::io::{HandshakeError, Stream};
use crate::stats::handshake::HandshakeFailure;
use crate::stats::instances::InstanceState;

/// The time from accepting a connection to the end of its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection whose handshake has succeeded.
pub(super) struct Accepted {
    pub(super) stream: Stream,
    pub(super) identities: Authenticated,
    pub(super) instance: Arc<InstanceState>,
    pub(super) port: Option<u16>,
    pub(super) is_health_query: bool,
}

#[derive(Debug, thiserror::Error)]
enum AcceptError {
    #[error("the connection does not start with a TLS ClientHello")]
    NotTls,
    #[error("the server name is not that of an instance on this node")]
    UnknownInstance,
    #[error("the client presented no service certificate")]
    Unauthenticated,
    #[error("the TLS handshake failed: {0}")]
    Handshake(#[from] HandshakeError),
    #[error("the TLS handshake timed out")]
    TimedOut,
}

/// Runs the handshake. A failure is counted and reported.
pub(super) async fn accept(
    worker: &Worker,
    listener: &ActiveListener,
    stream: TcpStream,
    client: SocketAddr,
) -> Option<Accepted> {
    let counters = listener.counters(worker.index);
    let opening = Opening::new(worker, listener, client);
    let error = match timeout(HANDSHAKE_TIMEOUT, handshake(worker, stream)).await {
        Ok(Ok(accepted)) => {
            counters.handshakes.increment();
            opening.handshake_succeeded();
            return Some(accepted);
        }
        // A bare connect, such as a port check, is not a failure.
        Ok(Err(AcceptError::Handshake(HandshakeError::ClosedBeforeStart))) => return None,
        Ok(Err(error)) => error,
        Err(_) => AcceptError::TimedOut,
    };
    let failure = match &error {
        AcceptError::Handshake(HandshakeError::Tls(cause)) => HandshakeFailure::Tls(cause.kind()),
        AcceptError::TimedOut => HandshakeFailure::TimedOut,
        _ => HandshakeFailure::Closed,
    };
    counters.handshake_failures[failure.index()].increment();
    tracing::debug!(peer = %client, %error, "rejected a connection to the service port");
    opening.handshake_rejected(&error);
    None
}

async fn handshake(worker: &Worker, mut stream: TcpStream) -> Result<Accepted, AcceptError> {
    let mut received = BytesMut::new();
    let Some(hello) = read_client_hello(&mut stream, &mut received).await else {
        return Err(match received.is_empty() {
            true => HandshakeError::ClosedBeforeStart.into(),
            false => AcceptError::NotTls,
        });
    };
    let name = hello.server_name.as_deref().and_then(parse_server_name);
    let port = name.as_ref().and_then(|it| it.port);
    let instance = name.and_then(|it| worker.hosted_instances.find(it.service, it.id));
    let Some(instance) = instance else {
        // The connection is closed either way.
        let _ = stream.write_all(UNRECOGNIZED_NAME).await;
        return Err(AcceptError::UnknownInstance);
    };
    let service = &instance.service;
    let called = worker.routing().config.services.get(service).cloned();
    let target = called.as_ref().and_then(|it| it.outbound.service.as_ref());
    limit_outage(
        &stream,
        target.ok_or(AcceptError::UnknownInstance)?.outage_timeout,
    );
    let own = ServiceId::service(service.namespace.clone(), service.name.clone());
    let ServiceSession { session, handshake } =
        (worker.service_certificates.server(&own)).map_err(HandshakeError::Tls)?;
    let stream = Stream::handshake(stream, &received, session).await?;
    let identities = stream.session().and_then(|it| handshake.finish(it));
    Ok(Accepted {
        identities: identities.ok_or(AcceptError::Unauthenticated)?,
        stream,
        instance,
        port,
        is_health_query: hello.offers(health_query::ALPN),
    })
}
