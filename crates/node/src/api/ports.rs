//! The node's ports: client, peer, admin.
//!
//! Owns the services on each. All are served at once: what needs the store is refused until it is open.

mod gate;

use std::sync::Arc;
use std::time::Duration;

use admin::{AdminServer, AdminSource};
use control_api::MESSAGE_BYTES_MAX;
use control_api::v1::config_server::ConfigServer;
use control_api::v1::mesh_server::MeshServer;
use futures_util::future::join_all;
use lifecycle::{Shutdown, ShutdownTrigger, Tasks};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use rpc::{MessageLimits, Protocols, Services};
use store_raft::Store;
use store_server::{MetricsText, StoreServer};
use telemetry::Registry;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::api::admin_pages::AdminPages;
use crate::api::control::config::ConfigService;
use crate::api::control::mesh::MeshService;
use crate::net::sockets::Sockets;
use crate::runtime::parts::Parts;

use gate::Gate;

/// What the control interface takes and gives.
const CONTROL_MESSAGES: MessageLimits = MessageLimits {
    request: MESSAGE_BYTES_MAX,
    answer: MESSAGE_BYTES_MAX,
};
/// Calls that one client connection may have open at a time; further ones wait at the client. etcd has no limit, and
/// some clients open a stream for each watch.
const CLIENT_CALLS_MAX: u32 = 100_000;
/// The same for other nodes, which gather what they have to say.
const PEER_CALLS_MAX: u32 = 200;
/// How long clients' connections get to end by themselves when the node stops, after the last of
/// their writes must have been answered: cut before, it would have an unknown outcome.
const CLIENT_CLOSE_GRACE: Duration = Duration::from_secs(1);
/// The same for those of other nodes: enough for answers under way.
const PEER_CLOSE_GRACE: Duration = Duration::from_millis(500);

/// The servers, which end one after the other: each receiver hears when its server has.
pub(crate) struct Servers {
    client: oneshot::Receiver<()>,
    peer: oneshot::Receiver<()>,
    stop_peer: ShutdownTrigger,
}

impl Servers {
    /// Waits until clients' connections have ended, which the node's shutdown asks for, or their
    /// time is over: `writes_end`, and a little more.
    pub(crate) async fn wait_for_clients(&mut self, request_timeout: Duration) {
        // Whichever is late ends with the node's other tasks.
        let _ = timeout(request_timeout + CLIENT_CLOSE_GRACE, &mut self.client).await;
    }

    /// Ends the connections of other nodes, and waits for that as long as they have time.
    pub(crate) async fn close_peers(self) {
        self.stop_peer.request();
        let _ = timeout(PEER_CLOSE_GRACE, self.peer).await;
    }
}

/// Adds the counters of those who do not speak what a port speaks, by port. Nothing is logged of
/// them: whoever knocks a thousand times a second would fill the disk.
fn protocol_mismatch_counters(registry: &mut Registry) -> [Counter; 3] {
    let family = Family::<[(&str, &str); 1], Counter>::default();
    registry.register(
        "skein_port_strangers",
        "Connections that did not speak the port's protocol and were closed",
        family.clone(),
    );
    ["client", "peer", "admin"].map(|port| family.get_or_create_owned(&[("port", port)]))
}

/// Adds the counters of connections that were closed for abuse: of the client port, and of the peer port.
fn abuse_counters(registry: &mut Registry) -> [Counter; 2] {
    let family = Family::<[(&str, &str); 1], Counter>::default();
    registry.register(
        "skein_port_abusive_connections",
        "Connections that were closed for flooding, or for holding memory that other clients need",
        family.clone(),
    );
    ["client", "peer"].map(|port| family.get_or_create_owned(&[("port", port)]))
}

/// The ports that need the store for most of what they answer.
pub(crate) struct Ports {
    parts: Arc<Parts>,
    admin_pages: Arc<AdminPages>,
    client: Gate,
    peer: Gate,
}

impl Ports {
    /// Serves the store to clients.
    pub(crate) fn open_to_clients(&self, server: &StoreServer) {
        let config = ConfigService {
            server: server.clone(),
            admission: Arc::new(self.parts.admission()),
            keys: self.parts.data_keys.clone(),
        };
        let config = ConfigServer::new(config).with_limits(CONTROL_MESSAGES);
        self.admin_pages
            .add_metrics(|registry| server.register(registry));
        let answers = Arc::clone(&self.admin_pages);
        let metrics: MetricsText = Arc::new(move || answers.metrics());
        let own = Services::default().with(config).with(mesh(&self.parts));
        self.client.open(server.client_services(metrics, own));
    }

    /// Serves the store, which has just opened, to the other nodes.
    pub(crate) fn open_to_peers(&self, store: &Store, server: &StoreServer) {
        let introduced = Arc::clone(&self.parts);
        let introduction = Arc::new(move || introduced.introduction());
        let peer = Services::default()
            .with(store.peer_service())
            .with(server.forward_service(introduction, Arc::new(self.parts.data_keys.clone())));
        self.peer.open(Arc::new(peer));
    }
}

#[cfg(test)]
impl Ports {
    /// Answers clients so instead.
    pub(crate) fn serve_clients_with(&self, handler: Arc<dyn rpc::Handler>) {
        self.client.open(handler);
    }

    /// What a client's call gets.
    pub(crate) fn call(&self, call: rpc::Call) -> rpc::Answering {
        rpc::Handler::handle(&self.client, call)
    }
}

fn mesh(parts: &Arc<Parts>) -> MeshServer<MeshService> {
    MeshServer::new(MeshService(Arc::clone(parts))).with_limits(CONTROL_MESSAGES)
}

/// Serves every port. What needs the store is refused until it is opened. The client port ends on
/// `shutdown`, the peer port after it, by [`Servers::close_peers`].
pub(crate) fn start(
    parts: &Arc<Parts>,
    sockets: Sockets,
    mut registry: Registry,
    shutdown: &Shutdown,
) -> (Ports, Servers) {
    let [at_client, at_peer, at_admin] = protocol_mismatch_counters(&mut registry);
    let [abusive_clients, abusive_peers] = abuse_counters(&mut registry);
    let answers = Arc::new(AdminPages::new(parts, registry));
    let admin = AdminServer {
        source: answers.clone(),
        tls: parts.certificates.admin.clone(),
        trusts_remote_clients: parts.options.trusts_remote_admin_clients(),
        protocol_mismatches: at_admin,
    };
    serve_admin(parts, &admin, sockets.admin);
    let ports = Ports {
        parts: Arc::clone(parts),
        admin_pages: answers,
        client: Gate::for_clients(Arc::clone(parts), Services::default().with(mesh(parts))),
        peer: Gate::for_peers(Arc::clone(parts)),
    };
    let client = serve_all(
        sockets.client,
        rpc::Port {
            // hyper tells JSON's HTTP/1.1 from gRPC by the first bytes of a connection.
            protocols: Protocols::Http1Or2,
            tls: parts.certificates.client.clone(),
            calls_max: CLIENT_CALLS_MAX,
            mismatches: at_client,
            abusive: abusive_clients,
        },
        Arc::new(ports.client.clone()),
        shutdown,
    );
    let (stop_peer, peer_shutdown) = ShutdownTrigger::new();
    let peer = serve_all(
        sockets.peer,
        rpc::Port {
            protocols: Protocols::Http2,
            tls: parts.certificates.peer.clone(),
            calls_max: PEER_CALLS_MAX,
            mismatches: at_peer,
            abusive: abusive_peers,
        },
        Arc::new(ports.peer.clone()),
        &peer_shutdown,
    );
    let serving = Servers {
        client: spawn(&parts.tasks, "client port", client),
        peer: spawn(&parts.tasks, "peer port", peer),
        stop_peer,
    };
    (ports, serving)
}

fn serve_admin(parts: &Parts, admin: &AdminServer, listeners: Vec<TcpListener>) {
    for listener in listeners {
        let admin = admin.clone();
        let serving = async move {
            // Moves the socket to this runtime, so that `/ready` does not depend on the store's threads.
            match listener.into_std().and_then(TcpListener::from_std) {
                Ok(listener) => admin.serve(listener).await,
                Err(error) => tracing::error!(%error, "cannot serve the admin port"),
            }
        };
        let start = || parts.tasks.spawn("admin", serving);
        parts.mesh_executor.enter(start);
    }
}

/// Serves one port on all its sockets.
fn serve_all(
    listeners: Vec<TcpListener>,
    port: rpc::Port,
    services: Arc<dyn rpc::Handler>,
    shutdown: &Shutdown,
) -> impl Future<Output = ()> + use<> {
    let serve = |listener| rpc::serve(listener, port.clone(), services.clone(), shutdown.clone());
    let all = join_all(listeners.into_iter().map(serve));
    async move { drop(all.await) }
}

fn spawn(
    tasks: &Tasks,
    port: &'static str,
    serving: impl Future<Output = ()> + Send + 'static,
) -> oneshot::Receiver<()> {
    let (done, finished) = oneshot::channel();
    tasks.spawn(port, async move {
        serving.await;
        // Nobody waits unless the node stops.
        let _ = done.send(());
    });
    finished
}
