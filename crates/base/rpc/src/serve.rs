//! The accept loop of a port, and the setup of each connection.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use lifecycle::Shutdown;
use prometheus_client::metrics::counter::Counter;
use socket2::{SockRef, TcpKeepalive};
use tls::{Acceptor, ClientIdentity, ServerStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use crate::accept::{self, AcceptQueue};
use crate::clients::{ClientConnection, Clients, Registration, SHED_LINGER};
use crate::connection::{Connection, Protocols};
use crate::http2::server::{self, CloseReason};
use crate::identity::with_identity;
use crate::memory::backlog::TrackedRequestBody;
use crate::memory::budget::{CONNECTION, ConnectionBudget, PortBudget};
use crate::mismatch::MismatchCounter;
use crate::service::{Handler, InfallibleFuture};
use crate::threads::{self, AGENTS, HANDSHAKES};

/// The idle time before TCP keep-alive probes start. A watch over HTTP/1.1 can be idle indefinitely
/// and has no pings of its own.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// The pause after a failed accept (out of file descriptors, for example), so that the loop does
/// not spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// `TCP_NOTSENT_LOWAT`: the socket is writable when at most this many bytes are unsent.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 128 << 10;

/// How long a new connection is served despite a shutdown. Its client may already have sent a call,
/// and could not know whether the call was processed.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// How long a connection stays open after its client's identity is revoked, so that the client can
/// receive the error that says so.
const REVOCATION_GRACE: Duration = Duration::from_secs(1);

/// How long the calls in flight get to finish on a connection that is shed.
const SHED_GRACE: Duration = Duration::from_secs(1);

/// What a connection with TLS and a waiting call may take of the machine's memory.
const MEMORY_PER_CONNECTION: u64 = 64 << 10;

/// The default limit of concurrent calls per connection.
const CALLS_MAX: u32 = 200;

tokio::task_local! {
    /// The client of the connection whose call is being handled.
    static CLIENT: Client;
}

struct Client {
    address: SocketAddr,
    is_encrypted: bool,
    login: Cell<Option<[u8; 32]>>,
    connection: Arc<ClientConnection>,
}

/// The address of the client whose call is being handled; `None` for an in-process call.
pub fn client_address() -> Option<SocketAddr> {
    CLIENT.try_with(|client| client.address).ok()
}

/// Whether the call that is being handled has arrived over TLS.
pub fn is_client_encrypted() -> bool {
    CLIENT
        .try_with(|client| client.is_encrypted)
        .unwrap_or(false)
}

/// Replaces the digest of the credentials that were last verified on the connection whose call is
/// being handled, and returns the previous one.
pub fn replace_client_login(login: Option<[u8; 32]>) -> Option<[u8; 32]> {
    CLIENT.try_with(|client| client.login.replace(login)).ok()?
}

/// Counts the connection whose call is being handled towards the authenticated user or identity
/// `name`, instead of its address. The first name stays.
pub fn identify_client(name: &str) {
    // An in-process call has no connection.
    let _ = CLIENT.try_with(|client| client.connection.set_user(name));
}

/// Admits a stream that keeps its connection open indefinitely.
///
/// # Errors
/// `Unavailable`, on which etcd's clients try again, if the port is at its connection limit and no
/// client holds more connections.
pub fn admit_stream() -> Result<(), Status> {
    match start_waiting().filter(|it| it.is_shed()) {
        Some(connection) => Err(Status::unavailable(connection.refusal())),
        None => Ok(()),
    }
}

/// Admits a long poll like [`admit_stream`], and completes if it is refused, now or later.
pub async fn wait_until_refused() -> Status {
    let Some(connection) = start_waiting() else {
        return pending().await;
    };
    connection.until_shed().await;
    // The connection starts to drain first, so that the response has `Connection: close`.
    tokio::task::yield_now().await;
    Status::resource_exhausted(connection.refusal())
}

fn start_waiting() -> Option<Arc<ClientConnection>> {
    let connection = CLIENT.try_with(|client| Arc::clone(&client.connection));
    connection.ok().inspect(|it| it.start_waiting())
}

/// What the connections of a port may take together. Clones share it. The default has no connection
/// limit, and the memory budgets of a large machine.
#[derive(Clone, Default)]
pub struct PortLimits {
    clients: Arc<Clients>,
    budget: Arc<PortBudget>,
}

impl PortLimits {
    /// For a port that may use this many descriptors, in a process that may use `memory` bytes.
    pub fn new(descriptors: u64, memory: Option<u64>) -> Self {
        let memory = memory.unwrap_or(u64::MAX);
        let descriptors = descriptors.min(memory / MEMORY_PER_CONNECTION);
        Self {
            clients: Arc::new(Clients::new(descriptors.try_into().unwrap_or(usize::MAX))),
            budget: Arc::new(PortBudget::new(memory)),
        }
    }
}

/// The settings and counters of a port.
#[derive(Clone)]
pub struct Port {
    /// The protocols that the port accepts.
    pub protocols: Protocols,
    /// The TLS settings; `None` for plain text.
    pub tls: Option<Acceptor>,
    /// The limit of concurrent calls per HTTP/2 connection.
    pub calls_max: u32,
    /// The limits on connections and memory, which all its sockets share.
    pub limits: PortLimits,
    /// Counts connections that use a protocol that the port does not accept.
    pub mismatches: Counter,
    /// Counts connections that are closed for flooding, or for holding memory that other clients
    /// need.
    pub abusive: Counter,
    /// Selects the clients whose connections move to the agents' thread after the handshake.
    pub is_agent: fn(&ClientIdentity) -> bool,
}

/// Serves the connections of `listener` with `handler` until `shutdown` is requested. Returns when
/// all calls have finished and all connections have closed.
pub async fn serve(
    listener: TcpListener,
    port: Port,
    handler: Arc<dyn Handler>,
    mut shutdown: Shutdown,
) {
    let clients = Arc::clone(&port.limits.clients);
    let mut queue = AcceptQueue::new(listener, clients, port.tls.is_some());
    let server = PortServer::new(port, handler, shutdown.clone());
    // Dropping this aborts the remaining connections.
    let mut connections = JoinSet::new();
    let spawn = |connection: accept::Connection, connections: &mut JoinSet<()>| {
        let accepted = server.accept(connection.client);
        connections.spawn(async move {
            accepted.run(accepted.open(connection.stream)).await;
            drop(connection.permit);
        });
    };
    loop {
        let accepted = tokio::select! {
            // Shutdown comes first, so that a steady stream of new connections cannot delay it.
            biased;
            () = shutdown.requested() => break,
            Some(_) = connections.join_next() => continue,
            accepted = queue.next() => accepted,
        };
        match accepted {
            Ok(connection) => spawn(connection, &mut connections),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    for connection in queue.close() {
        spawn(connection, &mut connections);
    }
    while connections.join_next().await.is_some() {}
}

/// Serves the connections of one port, which share its memory budget.
pub struct PortServer {
    port: Port,
    handler: Arc<dyn Handler>,
    shutdown: Shutdown,
}

impl PortServer {
    /// A server for a caller that accepts the connections itself. Others use [`serve`].
    pub fn new(port: Port, handler: Arc<dyn Handler>, shutdown: Shutdown) -> Self {
        Self {
            port,
            handler,
            shutdown,
        }
    }

    /// Serves one connection until it closes.
    pub fn serve(&self, stream: ServerStream, client: SocketAddr) -> BoxFuture<'static, ()> {
        let accepted = self.accept(client);
        async move { accepted.run(stream).await }.boxed()
    }

    fn accept(&self, client: SocketAddr) -> Accepted {
        let limits = &self.port.limits;
        let registration = limits.clients.register(client.ip());
        Accepted {
            port: self.port.clone(),
            client,
            handler: Arc::clone(&self.handler),
            mismatches: MismatchCounter::new(&self.port.mismatches),
            budget: ConnectionBudget::of_client(&limits.budget, Arc::clone(&registration.0)),
            registration: Arc::new(registration),
            shutdown: self.shutdown.clone(),
            grace_end: Instant::now() + SHUTDOWN_GRACE,
        }
    }
}

impl Port {
    /// A port without TLS and with the default limit of concurrent calls.
    pub fn plain(protocols: Protocols) -> Self {
        Self {
            protocols,
            tls: None,
            calls_max: CALLS_MAX,
            limits: PortLimits::default(),
            mismatches: Counter::default(),
            abusive: Counter::default(),
            is_agent: |_| false,
        }
    }
}

/// One connection of a port.
#[derive(Clone)]
struct Accepted {
    port: Port,
    client: SocketAddr,
    handler: Arc<dyn Handler>,
    mismatches: MismatchCounter,
    budget: ConnectionBudget,
    registration: Arc<Registration>,
    shutdown: Shutdown,
    grace_end: Instant,
}

impl Accepted {
    /// Serves the connection, and reports the client if it had to be disconnected.
    async fn run(&self, stream: ServerStream) {
        let abuse = tokio::select! {
            ended = self.serve_connection(stream) => match ended {
                Ok(()) | Err(CloseReason::Lost) => return,
                Err(CloseReason::Malformed) => return self.mismatches.record(),
                Err(CloseReason::RapidReset) => "cancels calls too fast",
                Err(CloseReason::Flood) => "sent too many empty, oversized or invalid HTTP/2 frames",
            },
            () = self.shed() => return,
            () = self.budget.evicted() => {
                "does not read its responses, does not finish its requests, or has the most open \
                 calls, while the port is at its limit"
            }
        };
        self.port.abusive.inc();
        if self.budget.may_log() {
            tracing::warn!(client = %self.client, "disconnected a client that {abuse}");
        }
    }

    fn open(&self, stream: TcpStream) -> ServerStream {
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
        // If the client is already gone, the first read reports it.
        let _ = stream.set_nodelay(true);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
        // Otherwise the socket becomes writable only when a third of a large buffer is free, and a
        // slow reader looks like a stalled one.
        #[cfg(target_os = "linux")]
        let _ = SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES);
        match &self.port.tls {
            None => ServerStream::plain(stream),
            Some(acceptor) => {
                let mismatches = self.mismatches.clone();
                ServerStream::accept(stream, acceptor, move || mismatches.record())
            }
        }
    }

    /// Completes when the connection is shed, and has had its time to drain.
    async fn shed(&self) {
        let connection = &self.registration.0;
        connection.until_shed().await;
        Box::pin(sleep(SHED_LINGER)).await;
        // An idle HTTP/2 client may never respond to the GOAWAY.
        if !connection.is_http2() || self.budget.open_calls() > 0 {
            Box::pin(sleep(SHED_GRACE)).await;
        }
    }

    async fn drain(&self) {
        let mut shutdown = pin!(async {
            self.shutdown.clone().requested().await;
            // Like the other timers that end a connection, boxed to keep an open one small.
            Box::pin(sleep_until(self.grace_end)).await;
        });
        // `shed` wakes the task, which saves a second registration in every poll.
        poll_fn(|context| {
            if self.registration.0.is_shed() {
                return Poll::Ready(());
            }
            shutdown.as_mut().poll(context)
        })
        .await;
    }

    async fn serve_connection(&self, stream: ServerStream) -> Result<(), CloseReason> {
        let identity = stream.client_identity();
        let (mismatches, budget) = (self.mismatches.clone(), self.budget.clone());
        let mut connection = Connection::new(stream, self.port.protocols, mismatches, budget);
        let opening = async move { Some((connection.is_http2().await.ok()?, connection)) };
        let thread = self.port.tls.is_some().then_some(&HANDSHAKES);
        let opened = tokio::select! {
            biased;
            opened = threads::run(thread, Box::pin(opening)) => opened,
            () = self.drain() => return Ok(()),
        };
        let (is_http2, mut connection) = opened.flatten().ok_or(CloseReason::Lost)?;
        self.registration.0.set_protocol(is_http2);
        let (accepted, is_agent) = (self.clone(), (self.port.is_agent)(&identity));
        let client = Client {
            address: self.client,
            is_encrypted: identity.is_tls(),
            login: Cell::default(),
            connection: Arc::clone(&self.registration.0),
        };
        let serving = async move {
            if is_agent {
                // If this fails, the port's runtime keeps polling the socket for readiness.
                let _ = connection.stream_mut().move_to_current_runtime();
            }
            accepted.serve_calls(connection, is_http2, identity).await
        };
        let serving = CONNECTION.scope(self.budget.clone(), CLIENT.scope(client, serving));
        let ended = threads::run(is_agent.then_some(&AGENTS), serving.boxed()).await;
        ended.unwrap_or(Err(CloseReason::Lost))
    }

    async fn serve_calls(
        &self,
        connection: Connection<ServerStream>,
        is_http2: bool,
        identity: ClientIdentity,
    ) -> Result<(), CloseReason> {
        // Pinned here, so that the futures below hold a reference instead of copies.
        let drain = pin!(self.drain());
        let is_mesh_port = self.port.tls.as_ref().is_some_and(Acceptor::is_mesh);
        let handler = with_identity(Arc::clone(&self.handler), &identity, is_mesh_port);
        // Boxed, so that a connection allocates the state of only one protocol.
        let serving: BoxFuture<'_, _> = if is_http2 {
            let (calls_max, budget) = (self.port.calls_max, self.budget.clone());
            Box::pin(server::serve(connection, calls_max, handler, budget, drain))
        } else {
            Box::pin(serve_http1(connection, handler, drain).map_err(|_| CloseReason::Lost))
        };
        let Some(revoked) = self.handler.revoked(&identity) else {
            return serving.await;
        };
        tokio::select! {
            biased;
            () = revoked.then(|()| Box::pin(sleep(REVOCATION_GRACE))) => Ok(()),
            ended = serving => ended,
        }
    }
}

async fn serve_http1(
    connection: Connection<ServerStream>,
    handler: Arc<dyn Handler>,
    drain: impl Future<Output = ()>,
) -> hyper::Result<()> {
    let service = service_fn(move |request: http::Request<Incoming>| {
        InfallibleFuture(handler.handle(request.map(TrackedRequestBody::new).map(Body::new)))
    });
    let serving = http1::Builder::new()
        // Enables hyper's 30 s header timeout.
        .timer(TokioTimer::new())
        // Responses are then written without a copy, and keep their reservation until they are
        // sent.
        .writev(true)
        .serve_connection(TokioIo::new(connection), service);
    let mut serving = pin!(serving);
    tokio::select! {
        biased;
        ended = &mut serving => return ended,
        () = drain => serving.as_mut().graceful_shutdown(),
    }
    serving.await
}

#[cfg(test)]
mod tests {
    use lifecycle::ShutdownTrigger;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::service::{Answering, Call};

    struct Hello;

    impl Handler for Hello {
        fn handle(&self, _: Call) -> Answering {
            Box::pin(async { http::Response::new(Body::empty()) })
        }
    }

    /// The client may have sent a request that is not safe to retry.
    #[tokio::test]
    async fn serves_a_client_that_connected_before_shutdown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let request = b"POST /a HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
        client.write_all(request).await.unwrap();
        let (stop, shutdown) = ShutdownTrigger::new();
        stop.request();
        let port = Port::plain(Protocols::Http1Or2);
        let served = serve(listener, port, Arc::new(Hello), shutdown);
        let mut response = String::new();
        let read = client.read_to_string(&mut response);
        let (_, read) = tokio::join!(served, read);
        read.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        assert!(TcpStream::connect(address).await.is_err());
    }

    #[tokio::test]
    async fn an_agent_is_served_while_the_runtime_of_the_port_is_blocked() {
        use std::io::{Read, Write};

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let (_stop, shutdown) = ShutdownTrigger::new();
        let port = Port {
            is_agent: |_| true,
            ..Port::plain(Protocols::Http1Or2)
        };
        tokio::spawn(serve(listener, port, Arc::new(Hello), shutdown));
        let first = tokio::task::spawn_blocking(move || {
            client
                .write_all(b"GET /a HTTP/1.1\r\nhost: a\r\n\r\n")
                .unwrap();
            client.peek(&mut [0]).unwrap();
            client
        });
        let (mut client, mut responses) = (first.await.unwrap(), String::new());
        client
            .write_all(b"GET /a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            .unwrap();
        client.read_to_string(&mut responses).unwrap();
        assert_eq!(responses.matches("HTTP/1.1 200 ").count(), 2);
    }

    /// Never responds, and revokes every client.
    struct Revoking;

    impl Handler for Revoking {
        fn handle(&self, _: Call) -> Answering {
            Box::pin(pending())
        }

        fn revoked(&self, _: &ClientIdentity) -> Option<crate::Revoked> {
            Some(Box::pin(async {}))
        }
    }

    #[tokio::test]
    async fn closes_the_connection_of_a_revoked_client_with_calls_in_flight() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_stop, shutdown) = ShutdownTrigger::new();
        let port = Port::plain(Protocols::Http1Or2);
        let served = tokio::spawn(serve(listener, port, Arc::new(Revoking), shutdown));
        let mut client = TcpStream::connect(address).await.unwrap();
        let request = b"POST /a HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
        client.write_all(request).await.unwrap();
        let mut response = [0];
        let read = tokio::time::timeout(Duration::from_secs(60), client.read(&mut response));
        assert_eq!(read.await.unwrap().unwrap(), 0);
        served.abort();
    }

    /// The test blocks the only thread, so nothing is accepted and the backlog has to hold them
    /// all.
    #[tokio::test]
    async fn hundreds_of_clients_can_connect_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_stop, shutdown) = ShutdownTrigger::new();
        let port = Port::plain(Protocols::Http2);
        let served = tokio::spawn(serve(listener, port, Arc::new(Hello), shutdown));
        tokio::task::yield_now().await;
        let connect = |_| std::net::TcpStream::connect_timeout(&address, Duration::from_secs(10));
        let connected: Result<Vec<_>, _> = (0..400).map(connect).collect();
        connected.unwrap();
        served.abort();
    }

    #[tokio::test]
    async fn counts_a_protocol_mismatch_once_per_connection() {
        const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, shutdown) = ShutdownTrigger::new();
        let port = Port::plain(Protocols::Http1Or2);
        let mismatches = port.mismatches.clone();
        let served = tokio::spawn(serve(listener, port, Arc::new(Hello), shutdown));
        // A valid preface, a valid preface followed by garbage, and garbage from the first byte.
        for (more, counted) in [(&[][..], 0), (&[0xff; 64], 1), (&[0xff; 64], 2)] {
            let mut client = TcpStream::connect(address).await.unwrap();
            let sent = match counted {
                2 => more.to_vec(),
                _ => [PREFACE, &settings, more].concat(),
            };
            client.write_all(&sent).await.unwrap();
            client.shutdown().await.unwrap();
            let mut response = Vec::new();
            // The server may reset the connection, because it left input unread.
            let _ = client.read_to_end(&mut response).await;
            while mismatches.get() < counted {
                tokio::task::yield_now().await;
            }
            assert_eq!(mismatches.get(), counted);
        }
        stop.request();
        served.await.unwrap();
        assert_eq!(mismatches.get(), 2);
    }
}
