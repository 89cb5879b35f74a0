//! Where local services reach their keys: a loopback port, and a fixed address in each workload.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, header};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::ResourceName;
use proxy_server::Identified;
use service_local::owner::{self, Client, Owner};
use store_server::{is_key_path, rejection};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::body::Body;

use super::callers::CallerTable;
use crate::catalog::Catalog;
use crate::keys::copies::Copies;
use crate::keys::relay::{NodeIdentity, Relay};
use crate::keys::{account, failover, url};

/// The connections of one [`Source`]. As many again get an error, and any further ones are closed.
const CONNECTIONS_MAX: usize = 256;

/// Concurrent calls per connection; further calls queue in the client.
const CALLS_MAX: u32 = 10_000;

/// The bytes of one response that wait for a client which does not read its socket.
const SEND_BUFFER_BYTES: usize = 16 << 10;

/// The connections that wait for the services thread. Further ones are closed.
const QUEUE_MAX: usize = 1024;

/// The kernel's accept queue length.
const BACKLOG: u32 = 1024;

/// How long a refused client may stay to read the reason.
const REFUSED_LIFETIME: Duration = Duration::from_secs(5);

/// The wait after `bind` or `accept` fails.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The keys port of this node.
pub(super) struct KeysPort {
    /// The loopback address once it is open, or why it could not be opened.
    pub(super) address: watch::Sender<Option<Result<SocketAddr, String>>>,
    queue: mpsc::Sender<(std::net::TcpStream, Origin)>,
    queued: Mutex<mpsc::Receiver<(std::net::TcpStream, Origin)>>,
}

enum Origin {
    Loopback(Owner),
    Workload(Identified),
}

/// What the connection limit applies to.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    User(u32),
    Workloads(ResourceName),
}

/// What serves a connection.
#[derive(Clone)]
pub(super) struct Connections {
    pub(super) catalog: Catalog,
    pub(super) callers: Arc<CallerTable>,
    pub(super) identity: NodeIdentity,
    pub(super) copies: Copies,
}

impl Default for KeysPort {
    fn default() -> Self {
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        Self {
            address: watch::Sender::default(),
            queue,
            queued: Mutex::new(queued),
        }
    }
}

impl KeysPort {
    pub(super) fn add_from_workload(&self, stream: std::net::TcpStream, caller: Identified) {
        drop(self.queue.try_send((stream, Origin::Workload(caller))));
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.address.borrow().clone()?.err()
    }

    pub(super) async fn run(&self, connections: Connections) {
        let copies = connections.copies.clone();
        copies.load().await;
        tokio::join!(
            self.accept(connections.catalog.clone()),
            self.serve(connections),
            copies.run()
        );
    }

    /// Opens the port once a Service needs it.
    async fn bind(&self, mut catalog: Catalog) -> Option<TcpListener> {
        let is_needed = |it: &Arc<ActiveConfig>| {
            it.compiled
                .config
                .services
                .values()
                .any(|it| it.keys.is_some())
        };
        drop(catalog.active.wait_for(is_needed).await.ok()?);
        let listeners = catalog.listeners.wait_for(|open| open.keys_port.is_some());
        let address = listeners.await.ok()?.keys_port?;
        loop {
            let bound = listen(address).map_err(|error| {
                format!("failed to open the keys port {address}: {error}; stop the process that holds it")
            });
            let state = bound.as_ref().map(|_| address).map_err(String::clone);
            self.address.send_replace(Some(state));
            match bound {
                Ok(listener) => return Some(listener),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn accept(&self, catalog: Catalog) {
        let Some(listener) = self.bind(catalog).await else {
            return;
        };
        loop {
            let Ok((stream, client)) = listener.accept().await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            // After a reset, another process could have taken the client's address.
            if let Ok(local) = stream.local_addr()
                && let Ok(Client::Open(owner)) = owner::of_client(client, local)
                && stream.peer_addr().is_ok()
                && let Ok(stream) = stream.into_std()
            {
                drop(self.queue.send((stream, Origin::Loopback(owner))).await);
            }
        }
    }

    async fn serve(&self, connections: Connections) {
        let (mut queued, mut tasks) = (self.queued.lock().await, JoinSet::new());
        let mut counts = BTreeMap::<Source, Arc<()>>::new();
        while let Some((stream, origin)) = queued.recv().await {
            while tasks.try_join_next().is_some() {}
            counts.retain(|_, count| Arc::strong_count(count) > 1);
            let source = match &origin {
                Origin::Loopback(owner) => Source::User(owner.uid),
                Origin::Workload(caller) => Source::Workloads(caller.service.clone()),
            };
            let counted = Arc::clone(counts.entry(source).or_default());
            let (count, connections) = (Arc::strong_count(&counted) - 1, connections.clone());
            if count <= 2 * CONNECTIONS_MAX
                && let Ok(stream) = TcpStream::from_std(stream)
            {
                tasks.spawn(async move {
                    connections.serve(stream, origin, count).await;
                    drop(counted);
                });
            }
        }
    }
}

impl Connections {
    async fn serve(self, stream: TcpStream, origin: Origin, count: usize) {
        let caller = match origin {
            _ if count > CONNECTIONS_MAX => Err(Status::resource_exhausted(format!(
                "skein: the node relays at most {CONNECTIONS_MAX} connections per user or isolated \
                 service; share one client"
            ))),
            Origin::Workload(caller) => Ok(caller),
            Origin::Loopback(owner) => (self.callers.identify_for_keys(owner).await)
                .map_err(|reason| Status::permission_denied(format!("skein: {reason}"))),
        };
        match caller {
            Ok(caller) => {
                let follower = self.callers.followers.find(&caller);
                let Identified {
                    service,
                    mut revoked,
                } = caller;
                let (identity, copies) = (self.identity.clone(), self.copies.clone());
                let relay = Arc::new(Relay::new(service, identity, copies, follower));
                tokio::select! {
                    biased;
                    true = async { revoked.wait_for(|it| *it).await.is_ok() } => {}
                    () = self.serve_http(stream, Ok(relay)) => {}
                }
            }
            Err(status) => {
                drop(timeout(REFUSED_LIFETIME, self.serve_http(stream, Err(status))).await)
            }
        }
    }

    async fn serve_http(self, stream: TcpStream, relay: Result<Arc<Relay>, Status>) {
        let _ = stream.set_nodelay(true);
        let service = service_fn(move |mut request: Request<Incoming>| {
            let relay = self.admit(relay.clone(), &mut request);
            respond(relay, request.map(Body::new))
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http2()
            .max_concurrent_streams(CALLS_MAX)
            .max_send_buf_size(SEND_BUFFER_BYTES);
        let _ = builder
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    /// Also translates `$SKEIN_KEYS_URL`, even for a refusal, whose format depends on the path.
    fn admit(
        &self,
        relay: Result<Arc<Relay>, Status>,
        request: &mut Request<Incoming>,
    ) -> Result<Arc<Relay>, Status> {
        let config = self.catalog.config();
        let service = relay.as_ref().ok().map(|it| &it.service);
        let home = service.and_then(|it| config.services.get(it)?.keys.as_ref());
        url::translate(request.uri_mut(), home.map_or("", |it| &it.prefix));
        let relay = relay?;
        if request.headers().contains_key(header::ORIGIN) {
            return Err(Status::permission_denied(
                "skein: a web page may not use a service's keys",
            ));
        }
        home.ok_or_else(|| account::disabled(&relay.service))?;
        Ok(relay)
    }
}

/// A Listener on `0.0.0.0` may have the same port. No other node can, because this one has the proxy
/// port at the same address.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn respond(
    relay: Result<Arc<Relay>, Status>,
    call: rpc::Call,
) -> Result<Response<Body>, Infallible> {
    Ok(match relay {
        Ok(relay) if is_key_path(call.uri().path()) => failover::forward(&relay, call).await,
        Ok(relay) => relay.forward(call).await,
        Err(status) => rejection(&call, status),
    })
}
