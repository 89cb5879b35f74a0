//! Serves the node's client, peer and admin ports.
//!
//! All ports accept connections from the start. Calls that need the store fail until it is open.

mod guards;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use admin::{AdminServer, AdminSource};
use control_api::MESSAGE_BYTES_MAX;
use control_api::backup::keys_server::KeysServer;
use control_api::backup::recovery_server::RecoveryServer;
use control_api::certificate::certificates_server::CertificatesServer;
use control_api::change::changes_server::ChangesServer;
use control_api::change::namespaces_server::NamespacesServer;
use control_api::change::proposals_server::ProposalsServer;
use control_api::change::rollouts_server::RolloutsServer;
use control_api::identity::adoption_server::AdoptionServer;
use control_api::report::holders_server::HoldersServer;
use control_api::report::views_server::ViewsServer;
use control_api::v1::config_server::ConfigServer;
use control_api::v1::mesh_server::MeshServer;
use lifecycle::{Executor, Shutdown, ShutdownTrigger, Tasks};
use mesh_identity::{Role, SpiffeId};
use node_base::audit::record_calls;
use node_base::net::certificates::Certificates;
use node_base::net::gate::Gate;
use node_base::net::sockets::{Sockets, serve_all};
use node_base::state::info::NodeInfo;
use node_base::state::store::StoreHandle;
use node_config::admission::ConfigAdmission;
use node_config::cache::ConfigCache;
use node_mesh::reports::Reporters;
use node_observe::rollouts::service::RolloutService;
use node_observe::status::handle::StatusHandle;
use node_observe::views::{UserViews, Views};
use node_proxy::acme::service::CertificateService;
use node_services::keys::access::KeyAccess;
use node_services::keys::envelope::Envelopes;
use node_trust::identity::adoption::{Adoption, Transition};
use node_trust::records::Records;
use node_trust::secrets::data_keys::DataKeys;
use parking_lot::MutexGuard;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use rpc::{MessageLimits, Protocols, Services};
use store_server::{MetricsText, NodeDescription, StoreServer};
use telemetry::Registry;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::admin_pages::AdminPages;
use crate::control::changes::ChangeService;
use crate::control::changes::namespaces::NamespaceService;
use crate::control::changes::submit::ProposalService;
use crate::control::config::ConfigService;
use crate::control::holders::HolderService;
use crate::control::keys::KeysService;
use crate::control::mesh::MeshService;
pub use guards::Guards;

/// The message size limits of the control API.
pub const CONTROL_MESSAGES: MessageLimits = MessageLimits {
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

/// What the ports serve, apart from the store itself.
pub struct Api {
    pub info: Arc<NodeInfo>,
    pub store: StoreHandle,
    pub certificates: Certificates,
    /// Set in a mesh with the built-in CA.
    pub guards: Option<Guards>,
    /// Set on a server that started while its mesh was adopting the built-in CA.
    pub transition: Option<Transition>,
    pub data_keys: DataKeys,
    pub admission: Arc<ConfigAdmission>,
    pub config_cache: ConfigCache,
    pub admin_pages: Arc<AdminPages>,
    pub mesh_service: MeshService,
    pub reporters: Reporters,
    /// What the client port may take of the descriptors and the memory.
    pub client_limits: rpc::PortLimits,
}

impl Api {
    /// Starts serving all ports: the admin port on `admin_executor`, and the others on the current
    /// runtime. The client port stops on `shutdown`, and the peer port on [`Servers::close_peers`].
    pub fn serve(
        self,
        sockets: Sockets,
        tasks: &Tasks,
        admin_executor: &Executor,
        shutdown: &Shutdown,
    ) -> (Ports, Servers) {
        let [client_mismatches, peer_mismatches, admin_mismatches] =
            protocol_mismatch_counters(&mut self.admin_pages.registry());
        let [abusive_clients, abusive_peers] = abuse_counters(&mut self.admin_pages.registry());
        admin_executor.enter(|| self.serve_admin(sockets.admin, admin_mismatches, tasks));

        let gate = |storeless| {
            let wait = self.info.options.limits.leader_wait;
            Gate::for_clients(self.store.clone(), storeless, wait)
        };
        let storeless = Services::default().with(self.mesh_server());
        let (client, direct, handler): (_, _, Arc<dyn rpc::Handler>) = match &self.guards {
            // A token can be verified only by the store, so its holder gets no storeless service.
            Some(guards) => {
                let client = gate(Services::default());
                let storeless = gate(storeless.with(self.views_server()));
                let guard = guards.client(self.store.clone(), client.clone(), storeless.clone());
                (client, Some(storeless), guard)
            }
            None => {
                let storeless = gate(storeless);
                (storeless.clone(), None, Arc::new(storeless))
            }
        };
        let port = rpc::Port {
            // The first bytes of a connection distinguish gRPC from the JSON gateway's HTTP/1.1.
            protocols: Protocols::Http1Or2,
            tls: self.certificates.client.clone(),
            calls_max: CLIENT_CALLS_MAX,
            limits: self.client_limits.clone(),
            mismatches: client_mismatches,
            abusive: abusive_clients,
            is_agent: |client| client.certificate().is_some_and(|it| is_agent(&it.uri)),
        };
        let handler = self.during_adoption(Transition::client_port, handler, &client);
        let server = Arc::default();
        let handler = self.with_audit_and_relay(handler, &client, &server);
        let client_server = serve_all(sockets.client, port, handler, shutdown);

        let reports = Services::default().with(self.reporters.peer_service());
        let peer = Gate::for_peers(self.store.clone(), reports);
        let port = rpc::Port {
            protocols: Protocols::Http2,
            tls: self.certificates.peer.clone(),
            calls_max: PEER_CALLS_MAX,
            limits: rpc::PortLimits::default(),
            mismatches: peer_mismatches,
            abusive: abusive_peers,
            is_agent: |_| false,
        };
        let (stop_peer, peer_shutdown) = ShutdownTrigger::new();
        let handler = match &self.guards {
            Some(guards) => guards.peer(peer.clone()),
            None => Arc::new(peer.clone()),
        };
        let handler = self.during_adoption(Transition::peer_port, handler, &peer);
        let peer_server = serve_all(sockets.peer, port, handler, &peer_shutdown);

        let servers = Servers {
            client: spawn(tasks, "client port", client_server),
            peer: spawn(tasks, "peer port", peer_server),
            stop_peer,
        };
        (
            Ports {
                api: self,
                server,
                client,
                direct,
                peer,
            },
            servers,
        )
    }

    /// Starts serving the admin port of an agent, which has no other, on the current runtime.
    pub fn serve_admin_alone(&self, sockets: Vec<TcpListener>, tasks: &Tasks) {
        let [_, _, mismatches] = protocol_mismatch_counters(&mut self.admin_pages.registry());
        self.serve_admin(sockets, mismatches, tasks);
    }

    /// Adds the audit log, and the calls that nodes relay for their services.
    fn with_audit_and_relay(
        &self,
        handler: Arc<dyn rpc::Handler>,
        store_services: &Gate,
        server: &Arc<OnceLock<StoreServer>>,
    ) -> Arc<dyn rpc::Handler> {
        let others = record_calls(&self.info.audit, handler);
        let Some(guards) = &self.guards else {
            return others;
        };
        let access = KeyAccess {
            verifier: guards.verifier.clone(),
            local: guards.local.clone(),
            audit: self.info.audit.clone(),
            server: Arc::clone(server),
            store_services: Arc::new(store_services.clone()),
            parsed: Arc::default(),
        };
        let relayed = record_calls(&self.info.audit, Arc::new(access));
        Arc::new(Envelopes { relayed, others })
    }

    /// Lets the old connections of a mesh that is adopting the built-in CA bypass `guard`.
    fn during_adoption(
        &self,
        bypass: impl FnOnce(&Transition, Arc<dyn rpc::Handler>, Gate) -> Arc<dyn rpc::Handler>,
        guard: Arc<dyn rpc::Handler>,
        services: &Gate,
    ) -> Arc<dyn rpc::Handler> {
        match &self.transition {
            Some(transition) => bypass(transition, guard, services.clone()),
            None => guard,
        }
    }

    /// Starts serving the admin port on the current runtime.
    fn serve_admin(&self, sockets: Vec<TcpListener>, mismatches: Counter, tasks: &Tasks) {
        let options = &self.info.options;
        let guard = (self.guards.as_ref()).map(|guards| guards.admin(options.public_metrics));
        let admin = AdminServer {
            source: self.admin_pages.clone(),
            tls: self.certificates.admin.clone(),
            guard: match &self.transition {
                Some(transition) => guard.map(|guard| transition.admin_port(guard)),
                None => guard,
            },
            trusts_remote_clients: options.trusts_remote_admin_clients(),
            protocol_mismatches: mismatches,
        };
        for listener in sockets {
            tasks.spawn("admin port", serve_admin(admin.clone(), listener));
        }
    }

    fn views_server(&self) -> ViewsServer<Views> {
        ViewsServer::new(self.admin_pages.views.clone()).with_limits(CONTROL_MESSAGES)
    }

    fn mesh_server(&self) -> MeshServer<MeshService> {
        MeshServer::new(self.mesh_service.clone()).with_limits(CONTROL_MESSAGES)
    }
}

/// The client and peer ports, to be opened once the store is ready.
pub struct Ports {
    api: Api,
    /// The store, for the calls that nodes relay for their services.
    server: Arc<OnceLock<StoreServer>>,
    client: Gate,
    /// The services that the client port's guard calls without the store's authentication.
    direct: Option<Gate>,
    peer: Gate,
}

impl Ports {
    /// The metrics that the admin port serves.
    pub fn registry(&self) -> MutexGuard<'_, Registry> {
        self.api.admin_pages.registry()
    }

    /// The status that the ports report.
    pub fn status(&self) -> StatusHandle {
        self.api.mesh_service.status.clone()
    }

    /// Starts serving the store on the client port.
    pub fn open_to_clients(&self, server: &StoreServer, adoption: Adoption) {
        let config = ConfigService {
            server: server.clone(),
            admission: Arc::clone(&self.api.admission),
            keys: self.api.data_keys.clone(),
        };
        let config = ConfigServer::new(config).with_limits(CONTROL_MESSAGES);
        let changes = ChangeService {
            server: server.clone(),
            admission: Arc::clone(&self.api.admission),
            keys: self.api.data_keys.clone(),
        };
        let limits = self.api.info.options.limits.clone();
        let certificates = CertificateService {
            records: Records::new(server.clone(), self.api.data_keys.clone(), limits),
            config: self.api.config_cache.clone(),
        };
        let keys = KeysService {
            records: certificates.records.clone(),
            keys: self.api.data_keys.clone(),
        };
        let rollouts = RolloutService {
            server: server.clone(),
            records: certificates.records.clone(),
            status: self.status(),
        };
        let proposals = ProposalService {
            changes: changes.clone(),
            reporters: self.api.reporters.clone(),
            status: self.status(),
            selections: Default::default(),
        };
        let namespaces = NamespaceService {
            changes: changes.clone(),
            records: certificates.records.clone(),
        };
        let holders = HolderService::new(server.clone(), self.api.reporters.clone());
        let pages = Arc::clone(&self.api.admin_pages);
        let views = UserViews {
            views: pages.views.clone(),
            server: server.clone(),
        };
        let mesh = MeshService {
            users: Some(server.clone()),
            ..self.api.mesh_service.clone()
        };
        server.register(&mut pages.registry());
        pages.views.observe_store_server(server);
        let metrics: MetricsText = Arc::new(move || pages.metrics());
        let control = Services::default()
            .with(config)
            .with(ChangesServer::new(changes).with_limits(CONTROL_MESSAGES))
            .with(ProposalsServer::new(proposals).with_limits(CONTROL_MESSAGES))
            .with(NamespacesServer::new(namespaces).with_limits(CONTROL_MESSAGES))
            .with(CertificatesServer::new(certificates).with_limits(CONTROL_MESSAGES))
            .with(RolloutsServer::new(rollouts).with_limits(CONTROL_MESSAGES))
            .with(HoldersServer::new(holders))
            .with(KeysServer::new(keys.clone()))
            .with(RecoveryServer::new(keys))
            .with(AdoptionServer::new(adoption))
            .with(ViewsServer::new(views).with_limits(CONTROL_MESSAGES))
            .with(MeshServer::new(mesh).with_limits(CONTROL_MESSAGES));
        self.client.open(server.client_services(metrics, control));
        // The store opens only once.
        let _ = self.server.set(server.clone());
    }

    /// Starts serving `services` on the client port, to the identities that the guard admits.
    pub fn open_to_identities(&self, services: Services) {
        if let Some(direct) = &self.direct {
            let services = services.with(self.api.views_server());
            direct.open(Arc::new(services.with(self.api.mesh_server())));
        }
    }

    /// Starts serving the store on the peer port.
    pub fn open_to_peers(&self, server: &StoreServer) {
        let info = Arc::clone(&self.api.info);
        let describe = Arc::new(move || NodeDescription {
            node: info.member(),
            is_bootstrapping: info.data_dir.commitment().is_some(),
        });
        let services = server
            .peer_services(describe, Arc::new(self.api.data_keys.clone()))
            .with(self.api.reporters.peer_service());
        self.peer.open(Arc::new(services));
    }
}

/// For the tests of a whole node.
impl Ports {
    /// Opens the client port with a custom handler.
    pub fn serve_clients_with(&self, handler: Arc<dyn rpc::Handler>) {
        self.client.open(handler);
    }

    /// Makes a call to the client port.
    pub fn call(&self, call: rpc::Call) -> rpc::Answering {
        rpc::Handler::handle(&self.client, call)
    }
}

/// Handles for stopping the client and peer servers in order. Each receiver fires when its server
/// exits.
pub struct Servers {
    client: oneshot::Receiver<()>,
    peer: oneshot::Receiver<()>,
    stop_peer: ShutdownTrigger,
}

impl Servers {
    /// Waits until the client connections have closed after a shutdown request, for at most
    /// `request_timeout` plus a grace period.
    pub async fn wait_for_clients(&mut self, request_timeout: Duration) {
        // After the timeout, the server is aborted with the node's other tasks.
        let _ = timeout(request_timeout + CLIENT_CLOSE_GRACE, &mut self.client).await;
    }

    /// Closes the peer connections, waiting for at most a grace period.
    pub async fn close_peers(self) {
        self.stop_peer.request();
        let _ = timeout(PEER_CLOSE_GRACE, self.peer).await;
    }
}

fn is_agent(spiffe_id: &str) -> bool {
    spiffe_id
        .parse::<SpiffeId>()
        .is_ok_and(|id| id.role == Role::Agent)
}

/// Registers the counters of connections that use the wrong protocol. These are not logged, because
/// a port scanner could fill the disk.
fn protocol_mismatch_counters(registry: &mut Registry) -> [Counter; 3] {
    let family = Family::<[(&str, &str); 1], Counter>::default();
    let help = "Connections closed for using the wrong protocol, such as plaintext on a TLS port. \
                They are not logged";
    registry.register("skein_port_protocol_mismatches", help, family.clone());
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

async fn serve_admin(admin: AdminServer, listener: TcpListener) {
    // Move the socket to this runtime, so that `/ready` does not depend on the store's threads.
    match listener.into_std().and_then(TcpListener::from_std) {
        Ok(listener) => admin.serve(listener).await,
        Err(error) => tracing::error!(%error, "failed to serve the admin port"),
    }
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
