//! A TCP listener's accept loop on one worker.
//!
//! Each accepted connection gets a task that serves the listener's protocol. When the listener
//! closes, the loop waits for these tasks until the drain deadline.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use lifecycle::Backoff;
use proxy_config::compiled::Protocol;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, yield_now};

use crate::context::{ConnectionPermit, ListenerRole, Worker, WorkerListener};
use crate::downstream::connection_filters::admit;
use crate::downstream::drain::{CloseCommand, drain_connections, log_panic};
use crate::downstream::handshake::{Prepared, prepare};
use crate::downstream::overload::OverloadPermit;
use crate::downstream::report::Opening;
use crate::downstream::{http1, outbound, service_port, tcp};
use crate::net::bind::ListenSocket;
use crate::net::io::Stream;
use crate::stats::flags::ResponseFlag;

/// The pause after `accept` fails for lack of file descriptors or memory.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
/// The most connections that are taken from the queue of a closing listener, whose clients may keep
/// connecting. No queue is longer.
const BACKLOG_MAX: usize = 8192;

/// Accepts and serves connections until it receives a [`CloseCommand`], then drains.
pub(crate) async fn run(
    worker: Rc<Worker>,
    listener: Rc<WorkerListener>,
    socket: TcpListener,
    close: oneshot::Receiver<CloseCommand>,
) {
    let mut connections = JoinSet::new();
    let close = accept(&worker, &listener, &socket, &mut connections, close).await;
    let kept_socket = if close.keep_socket {
        // Connections in the accept queue are admitted under the successor's policy.
        socket.into_std().ok().map(ListenSocket::Tcp)
    } else {
        accept_backlog(&worker, &listener, socket, &mut connections);
        None
    };
    listener.start_drain(close.drain_timeout);
    let _ = close.closed.send(kept_socket);
    drain_connections(&listener, connections).await;
}

/// Accepts connections until a [`CloseCommand`] arrives. Keeps accepting if its sender is dropped.
async fn accept(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    socket: &TcpListener,
    connections: &mut JoinSet<()>,
    mut close: oneshot::Receiver<CloseCommand>,
) -> CloseCommand {
    let mut backoff = BACKOFF;
    let mut orphaned = false;
    let is_shared = listener.active().role.is_service_address();
    let is_workload = listener.active().role.workload().is_some();
    loop {
        tokio::select! {
            biased;
            command = &mut close, if !orphaned => match command {
                Ok(command) => return command,
                Err(_) => orphaned = true,
            },
            Some(ended) = connections.join_next(), if !connections.is_empty() => log_panic(ended),
            accepted = socket.accept() => match accepted {
                Ok((stream, peer)) => {
                    backoff.reset();
                    // The kernel soon forgets who has closed a connection, so a burst of them must
                    // not wait in the queue.
                    let takes_turns = is_shared && !outbound::has_closed(&stream);
                    // A workload leaves as much capacity to the others as it takes.
                    let is_greedy = is_workload && connections.len() >= worker.spare_capacity();
                    if !is_greedy && worker.make_capacity() {
                        serve(worker, listener, stream, peer, connections);
                    } else {
                        reject_overloaded(worker, listener, stream, peer, connections);
                    }
                    if takes_turns {
                        // Otherwise the first worker to wake would take a whole burst.
                        yield_now().await;
                    }
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        listener = &*listener.active().label,
                        "cannot accept connections; raise the open file limit (ulimit -n) if it \
                         has been reached"
                    );
                    backoff.wait().await;
                }
            },
        }
    }
}

/// Whether the error concerns only the connection being accepted, not the listening socket.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

/// Serves the connections in the kernel's accept queue, whose clients are already connected, and
/// closes the socket.
fn accept_backlog(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    socket: TcpListener,
    connections: &mut JoinSet<()>,
) {
    // Tokio's socket accepts only after a readiness event. The standard one also sees connections
    // that arrived since the last event.
    let Ok(socket) = socket.into_std() else {
        return;
    };
    for (stream, peer) in std::iter::from_fn(|| socket.accept().ok()).take(BACKLOG_MAX) {
        let stream = stream
            .set_nonblocking(true)
            .and_then(|()| TcpStream::from_std(stream));
        if let Ok(stream) = stream {
            serve(worker, listener, stream, peer, connections);
        }
    }
}

fn serve(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    stream: TcpStream,
    peer: SocketAddr,
    connections: &mut JoinSet<()>,
) {
    // Small writes must not wait for acknowledgements. If this fails the connection is dead, which
    // the first read reports.
    let _ = stream.set_nodelay(true);
    let (permit, listener) = (worker.connection_permit(), listener.clone());
    let active = listener.active();
    match &active.role {
        ListenerRole::Edge => {}
        ListenerRole::ServicePort => {
            let is_local = || {
                let is_own = stream.local_addr().is_ok_and(|it| it.ip() == peer.ip());
                is_own || peer.ip().to_canonical().is_loopback()
            };
            if !worker.refuses_other_nodes.get() || is_local() {
                connections.spawn_local(service_port::serve(permit, listener, stream, peer));
            }
            return;
        }
        ListenerRole::Outbound(role) => {
            connections.spawn_local(outbound::serve(
                permit,
                listener,
                role.clone(),
                stream,
                peer,
            ));
            return;
        }
    }
    if active.config.tls.is_some()
        || active.config.proxy_protocol.is_some()
        || active.config.connections_per_client.is_some()
    {
        connections.spawn_local(serve_prepared(permit, listener, stream, peer));
        return;
    }
    let stream = Stream::from(stream);
    let is_http = matches!(active.config.protocol, Protocol::Http(_));
    if is_http {
        // Tasks are aligned to 128 bytes, which costs the allocator up to that much padding. A
        // boxed future avoids this.
        connections.spawn_local(Box::pin(http1::serve(permit, listener, stream, peer)));
    } else if admit(worker, &listener, peer) {
        connections.spawn_local(tcp::serve(permit, listener, stream, peer));
    }
}

/// Rejects a client because the worker is at its connection limit. A limited number of HTTP clients
/// get a local reply; all others are just closed.
fn reject_overloaded(
    worker: &Rc<Worker>,
    listener: &Rc<WorkerListener>,
    stream: TcpStream,
    peer: SocketAddr,
    connections: &mut JoinSet<()>,
) {
    let active = listener.active();
    active.counters(listener.worker).flags[ResponseFlag::Overload.index()].increment();
    Opening::new(worker, &active, peer).failed(ResponseFlag::Overload);
    let can_reply = match &active.role {
        ListenerRole::Edge => matches!(active.config.protocol, Protocol::Http(_)),
        ListenerRole::ServicePort => false,
        ListenerRole::Outbound(role) => {
            outbound::speaks_http(worker, role, &stream, active.address)
        }
    };
    if can_reply && let Some(permit) = OverloadPermit::new(worker) {
        connections.spawn_local(permit.reject(listener.clone(), stream, peer));
    }
}

/// Serves a connection that starts with a PROXY header or a TLS handshake, or that counts against
/// its client's limit.
async fn serve_prepared(
    permit: ConnectionPermit,
    listener: Rc<WorkerListener>,
    stream: TcpStream,
    peer: SocketAddr,
) {
    // Boxed, so that an idle connection's task does not hold the handshake's state.
    let prepared = Box::pin(prepare(&permit, &listener, stream, peer)).await;
    let Some(Prepared {
        stream,
        peer,
        client_permit: _client_permit,
    }) = prepared
    else {
        return;
    };
    match listener.active().config.protocol {
        Protocol::Http(_) => http1::serve(permit, listener, stream, peer).await,
        // This is a TCP socket; the listener has changed its protocol since it was accepted.
        Protocol::Udp(_) => {}
        Protocol::Tcp(_) | Protocol::TlsPassthrough(_) => {
            if admit(&permit, &listener, peer) {
                Box::pin(tcp::serve(permit, listener, stream, peer)).await;
            }
        }
    }
}
