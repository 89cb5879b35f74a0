//! A connection to the service port, from the node of a caller.
//!
//! It is HTTP/2 in mutual TLS, and is bound to one caller and one instance by its [`handshake`].
//! Its calls are served by `http::inbound`, while [`watch`] follows the identities of both sides.

mod handshake;
pub(crate) mod health_query;
mod watch;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::Poll;

use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::watch::{Watch, expiry};
use super::http2::{self, Http2Connection};
use crate::cluster::ClientSession;
use crate::context::{ConnectionPermit, WorkerListener};
use crate::http::inbound::peer::Peer;
use crate::http::request::connection::ConnectionInfo;
use crate::net::timer::Timer;
use crate::stats::counters::GaugeGuard;

/// Serves a connection until it closes.
pub(crate) async fn serve(
    worker: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: TcpStream,
    client: SocketAddr,
) {
    let active = listener.active();
    let counters = active.counters(listener.worker);
    counters.connections.increment();
    let _active = GaugeGuard::new(&counters.connections_active);
    // Segments are judged by this address, so it must be the actual one.
    let Ok(local) = stream.local_addr() else {
        return;
    };
    // Boxed, so that the connection's task does not hold the handshake's state.
    let Some(accepted) = Box::pin(handshake::accept(&worker, &active, stream, client)).await else {
        return;
    };
    if accepted.is_health_query {
        let _ = health_query::respond(accepted.stream, accepted.instance.is_failing()).await;
        return;
    }
    let (stream, identities) = (accepted.stream, accepted.identities);
    let peer = Peer::new(
        &worker,
        &identities,
        accepted.instance,
        accepted.port,
        expiry(&identities),
    );
    let peer = Rc::new(peer);

    let session = ClientSession::default();
    let mut info = ConnectionInfo::new(Rc::clone(&worker), listener, &stream, client, session);
    info.addresses.local = local;
    info.ends.local = local;
    info.caller = Some(peer.caller.clone());

    let watch = Watch {
        worker: Rc::clone(&worker),
        peer: peer.clone(),
        identities,
        connection: poll_fn(|cx| Poll::Ready(cx.waker().clone())).await,
    };
    // The handshake was verified against the trust at its start, which may have changed since.
    watch.check();
    // A task of its own, so that it is not polled with every frame. Dropping the set ends it.
    let mut watching = JoinSet::new();
    watching.spawn_local(watch.run());

    let now = Instant::now();
    let connection = Rc::new(Http2Connection::for_peer(info, now, peer));
    http2::serve(connection, stream, &mut Timer::new(now)).await;
}
