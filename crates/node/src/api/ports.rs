//! Serves the node's client, peer and admin ports.
//!
//! All ports accept connections from the start. Calls that need the store fail until it is open.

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

/// The message size limits of the control API.
const CONTROL_MESSAGES: MessageLimits = MessageLimits {
    request: MESSAGE_BYTES_MAX,
    answer: MESSAGE_BYTES_MAX,
};
/// Concurrent calls per client connection; further calls queue in the client. etcd has no limit,
/// and some clients open a stream for each watch.
const CLIENT_CALLS_MAX: u32 = 100_000;
/// Concurrent calls per peer connection. Peers batch their messages.
const PEER_CALLS_MAX: u32 = 200;
/// How long client connections get to close at shutdown, in addition to the request timeout. A
/// write that was cut off earlier would have an unknown outcome.
const CLIENT_CLOSE_GRACE: Duration = Duration::from_secs(1);
/// How long peer connections get to finish their in-flight responses.
const PEER_CLOSE_GRACE: Duration = Duration::from_millis(500);

/// Handles for stopping the client and peer servers in order. Each receiver fires when its server
/// exits.
pub(crate) struct Servers {
    client: oneshot::Receiver<()>,
    peer: oneshot::Receiver<()>,
    stop_peer: ShutdownTrigger,
}

impl Servers {
    /// Waits until the client connections have closed after a shutdown request, for at most
    /// `request_timeout` plus a grace period.
    pub(crate) async fn wait_for_clients(&mut self, request_timeout: Duration) {
        // After the timeout, the server is aborted with the node's other tasks.
        let _ = timeout(request_timeout + CLIENT_CLOSE_GRACE, &mut self.client).await;
    }

    /// Closes the peer connections, waiting for at most a grace period.
    pub(crate) async fn close_peers(self) {
        self.stop_peer.request();
        let _ = timeout(PEER_CLOSE_GRACE, self.peer).await;
    }
}

/// Registers the counters of connections that use the wrong protocol. These are not logged, because
/// a port scanner could fill the disk.
fn protocol_mismatch_counters(registry: &mut Registry) -> [Counter; 3] {
    let family = Family::<[(&str, &str); 1], Counter>::default();
    registry.register(
        "skein_port_strangers",
        "Connections that did not speak the port's protocol and were closed",
        family.clone(),
    );
    ["client", "peer", "admin"].map(|port| family.get_or_create_owned(&[("port", port)]))
}

/// Registers the counters of connections closed for abuse, for the client and peer ports.
fn abuse_counters(registry: &mut Registry) -> [Counter; 2] {
    let family = Family::<[(&str, &str); 1], Counter>::default();
    registry.register(
        "skein_port_abusive_connections",
        "Connections closed for flooding or for holding memory that other clients need",
        family.clone(),
    );
    ["client", "peer"].map(|port| family.get_or_create_owned(&[("port", port)]))
}

/// The client and peer ports, to be opened once the store is ready.
pub(crate) struct Ports {
    parts: Arc<Parts>,
    admin_pages: Arc<AdminPages>,
    client: Gate,
    peer: Gate,
}

impl Ports {
    /// Starts serving the store on the client port.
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

    /// Starts serving the store on the peer port.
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
    /// Opens the client port with a custom handler.
    pub(crate) fn serve_clients_with(&self, handler: Arc<dyn rpc::Handler>) {
        self.client.open(handler);
    }

    /// Makes a call to the client port.
    pub(crate) fn call(&self, call: rpc::Call) -> rpc::Answering {
        rpc::Handler::handle(&self.client, call)
    }
}

fn mesh(parts: &Arc<Parts>) -> MeshServer<MeshService> {
    MeshServer::new(MeshService(Arc::clone(parts))).with_limits(CONTROL_MESSAGES)
}

/// Starts serving all ports. The client port stops on `shutdown`, and the peer port on
/// [`Servers::close_peers`].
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
            // The first bytes of a connection distinguish gRPC from the JSON gateway's HTTP/1.1.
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
                Err(error) => tracing::error!(%error, "failed to serve the admin port"),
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
        // The receiver is awaited only at shutdown.
        let _ = done.send(());
    });
    finished
}
