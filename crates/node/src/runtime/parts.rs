//! The parts of one running node, and what is said of them together.
//!
//! Owns nothing that runs: tasks and runtimes are `run`'s. Whoever needs two planes at once is
//! handed this.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Instant, SystemTime};

use control_api::v1;
use lifecycle::{Executor, Tasks};
use mesh_gossip::{
    Gossip, Identity, KeyRing, ListenerInfo, NodeMetadata, NodeState, RefusedResource, Warning,
};
use mesh_health::HealthView;
use model::{ConfigRevision, HostPort, NodeId, Version};
use proxy_dns::DnsDiscovery;
use proxy_server::ProxyServer;
use proxy_server::probe::Reports;
use store_disk::DataDir;
use store_mvcc::Image;
use store_raft::{Member, RaftStatus, Store};
use store_server::{Liveness, MemberState, NodeDescription};
use tokio::sync::watch;

use crate::backup::BackupStats;
use crate::config::admission::ConfigAdmission;
use crate::config::cache::ConfigCache;
use crate::config::reconcile::InForce;
use crate::discovery::dns;
use crate::discovery::registrations::Registrations;
use crate::last_known_good::ConfigWriter;
use crate::membership::bootstrap;
use crate::net::certificates::Certificates;
use crate::options::NodeOptions;
use crate::runtime::data_plane::DataPlane;
use crate::secrets::data_keys::DataKeys;
use crate::state::store::StoreState;
use crate::status::board::{Inputs, StatusBoard};

/// So many registered endpoints are told that cannot be read; the metrics tell how many there are.
const ENDPOINTS_TOLD_MAX: usize = 3;

/// One running node.
pub(crate) struct Parts {
    pub(crate) options: NodeOptions,
    pub(crate) node_id: NodeId,
    pub(crate) generation: u64,
    /// Whether it remembers peers from an earlier life.
    pub(crate) knew_peers: bool,
    /// Up to which entry clients may have read in an earlier life of this process; `None`: it is the first.
    pub(crate) applied_before: Option<u64>,
    pub(crate) started: SystemTime,
    pub(crate) data: DataDir,
    pub(crate) certificates: Certificates,
    pub(crate) gossip_keys: KeyRing,
    /// What the mesh's Secrets are sealed under.
    pub(crate) data_keys: DataKeys,
    /// The store, or how far it is.
    pub(crate) store: watch::Sender<StoreState>,
    pub(crate) mesh: Arc<Gossip>,
    pub(crate) proxy: Arc<ProxyServer>,
    pub(crate) committed: ConfigCache,
    pub(crate) active: watch::Sender<Arc<InForce>>,
    /// Where that is kept for the next start.
    pub(crate) disk_copy: ConfigWriter,
    pub(crate) registrations: Arc<Registrations>,
    pub(crate) names: Arc<DnsDiscovery>,
    pub(crate) health: watch::Sender<Arc<HealthView>>,
    /// What this node's own probes found.
    pub(crate) reports: watch::Receiver<Arc<Reports>>,
    /// The share of the workers' time that was used in the last second, in percent...
    pub(crate) load_percent: AtomicU8,
    /// ...and what the others were told of it.
    pub(crate) load_told: AtomicU8,
    /// Set when the node begins to stop.
    pub(crate) stopping: AtomicBool,
    /// Whether it will soon, and serves on until load balancers have noticed.
    pub(crate) leaving: AtomicBool,
    /// Why the mesh does not have this node as a member as it is, if so.
    pub(crate) standing: watch::Sender<Option<String>>,
    pub(crate) board: StatusBoard,
    /// How the scheduled snapshots went.
    pub(crate) snapshots: BackupStats,
    pub(crate) tasks: Tasks,
    /// Runs gossip, DNS discovery and the admin port.
    pub(crate) mesh_executor: Executor,
    /// Runs health checks and merges their results.
    pub(crate) health_executor: Executor,
}

impl Parts {
    /// What connections hang on, for another life of this node.
    pub(crate) fn traffic(&self) -> DataPlane {
        let active = self.active.borrow().clone();
        let (config, known) = (&active.compiled.config, self.names.saved());
        // Questions that are under way end with this life, so the names begin anew.
        let names = dns::start(&self.options, &self.proxy, config, known);
        DataPlane {
            proxy: Arc::clone(&self.proxy),
            gossip_keys: self.gossip_keys.clone(),
            data_keys: self.data_keys.clone(),
            active,
            registrations: Arc::clone(&self.registrations),
            names: Arc::new(names),
        }
    }

    /// The store, once it is open.
    pub(crate) fn store(&self) -> Option<Store> {
        self.store.borrow().store()
    }

    /// Waits until the store is open; for ever if it never opens.
    pub(crate) async fn opened(&self) -> Store {
        let mut states = self.store.subscribe();
        let open = states.wait_for(|state| matches!(state, StoreState::Open(_)));
        match open.await.ok().and_then(|state| state.store()) {
            Some(store) => store,
            None => std::future::pending().await,
        }
    }

    /// Why the store here will apply nothing more.
    pub(crate) fn store_stopped(&self) -> Option<String> {
        self.store.borrow().stop_reason()
    }

    /// Whether there is a config in force, and traffic with it.
    pub(crate) fn has_config(&self) -> bool {
        let active = self.active.borrow();
        active.compiled.config.config_revision.0 > 0
    }

    /// This node as a member of the store.
    pub(crate) fn own_member(&self) -> Member {
        Member {
            id: self.node_id,
            name: self.options.name.to_string(),
            peer_addr: self.options.addresses.peer.advertise.to_string(),
            client_addr: client_address(
                &self.options.addresses.client.advertise,
                self.options.client_tls.is_configured(),
            ),
        }
    }

    /// A judge of config changes.
    pub(crate) fn admission(&self) -> ConfigAdmission {
        ConfigAdmission::new(self.committed.clone(), self.data_keys.clone())
    }

    /// This node as a leader sees it that is asked to take it in.
    pub(crate) fn introduction(&self) -> NodeDescription {
        NodeDescription {
            node: self.own_member(),
            is_bootstrapping: self.data.commitment().is_some(),
        }
    }

    /// What this node tells about itself.
    pub(crate) fn facts(&self) -> NodeMetadata {
        let mut facts = first_facts(&self.options, &self.data);
        facts.identity.gossip_addr = Some(self.mesh.address());
        let active = self.active.borrow().clone();
        let refused = self.refused(&active);
        facts.state = NodeState {
            config_revision: active.compiled.config.config_revision,
            refused_count: refused.len(),
            refused,
            warnings: self.warnings(),
            listeners: listener_facts(&active),
            listener_count: active.listeners.len(),
            store_fault: self.store_fault(),
            store_stopped: self.store_stopped().is_some(),
            workers: self.options.workers,
            load_percent: self.load_told.load(Ordering::Relaxed),
        };
        facts
    }

    /// The resources that did not compile, and the clusters whose TLS files cannot be used.
    pub(crate) fn refused(&self, active: &InForce) -> Vec<RefusedResource> {
        let errors = self.proxy.cluster_errors().borrow().clone();
        let clusters = errors.iter().map(|it| RefusedResource {
            resource: format!("Cluster/{}", it.name),
            fault: it.error.to_string(),
        });
        let compiled = active.compiled.rejected.iter().map(refused);
        compiled.chain(clusters).collect()
    }

    /// What registered badly or is not resolved: told, and no resource that is behind.
    fn warnings(&self) -> Vec<Warning> {
        let unread = self.registrations.errors(ENDPOINTS_TOLD_MAX);
        let unread = unread.iter().map(|error| Warning {
            about: error.resource.clone(),
            fault: fault_text(error),
        });
        unread.chain(dns::warnings(&self.names)).collect()
    }

    /// Tells the others what changed here.
    pub(crate) fn publish(&self) {
        if let Err(error) = self.mesh.publish(|| self.facts()) {
            tracing::warn!(fault = %error, "this node's state is not told to the others");
        }
    }

    /// Takes note of what is wrong with this node's membership, and tells it; answers whether that
    /// is news.
    pub(crate) fn set_standing(&self, error: Option<String>) -> bool {
        let news = self.standing.send_if_modified(|known| {
            let news = *known != error;
            *known = error;
            news
        });
        if news {
            self.publish();
        }
        news
    }

    /// Every node as this node knows it.
    pub(crate) fn status(&self) -> v1::StatusResponse {
        let peers = self.mesh.peers().borrow().clone();
        let store = self.store();
        let empty = Image::default;
        let not_open = || RaftStatus::not_open(self.node_id, self.data.mesh());
        self.board.status(&Inputs {
            local: &self.facts(),
            raft: &store.as_ref().map_or_else(not_open, Store::status),
            peers: &peers,
            image: &store.as_ref().map_or_else(empty, Store::image),
            quota_bytes: self.options.limits.quota_bytes,
            started: self.started,
            now: Instant::now(),
        })
    }

    /// The config revision of the newest image here; 0 while the store is not open.
    pub(crate) fn committed(&self) -> ConfigRevision {
        let image = self.store().map(|store| store.image());
        image.map_or_else(ConfigRevision::default, |image| image.config_revision())
    }

    /// What ended that should have run on, in words; the proxy's workers do not depend on it.
    pub(crate) fn store_fault(&self) -> Option<String> {
        if let Some(twin) = self.mesh.peers().borrow().duplicate_id {
            return Some(format!(
                "another process at {twin} has this node's id: a data directory was copied; stop \
                 one of the two and empty its copy"
            ));
        }
        let standing = self.standing.borrow().clone();
        let doubt = || self.certificates.warning();
        let unsound = || store_server::state_error(&self.store()?);
        self.store_stopped()
            .or_else(unsound)
            .or(standing)
            .or_else(doubt)
            .or_else(|| {
                let errors = self.tasks.failures();
                let first = errors.first()?;
                Some(format!(
                    "the task `{}` ended: {}; restart this node",
                    first.task, first.error
                ))
            })
    }
}

/// Where clients reach a node, as its member record has it: a scheme says that it is not plain.
pub(crate) fn client_address(address: &HostPort, is_tls: bool) -> String {
    if is_tls {
        format!("https://{address}")
    } else {
        address.to_string()
    }
}

/// What a node tells before anything runs.
pub(crate) fn first_facts(options: &NodeOptions, data: &DataDir) -> NodeMetadata {
    let addresses = &options.addresses;
    let [client, peer, admin] =
        [&addresses.client, &addresses.peer, &addresses.admin].map(|port| &port.advertise);
    let by_name = |address: &HostPort| address.socket_addr().is_none().then(|| address.clone());
    let mut identity = Identity {
        node_id: data.identity().node_id,
        name: options.name.clone(),
        mesh_id: data.mesh(),
        promise: data.commitment().as_ref().map(bootstrap::to_gossip),
        bootstrap_expect: u32::try_from(options.bootstrap_expect).ok(),
        client_addr: client.socket_addr(),
        client_tls: options.client_tls.is_configured(),
        peer_addr: peer.socket_addr(),
        admin_addr: admin.socket_addr(),
        gossip_addr: None,
        named_addrs: Default::default(),
        zone: options.zone.clone(),
        labels: options.labels.clone(),
        version: telemetry::VERSION.to_owned(),
        roles: vec!["store".to_owned(), "proxy".to_owned()],
    };
    identity.named_addrs.client = by_name(client);
    identity.named_addrs.peer = by_name(peer);
    identity.named_addrs.admin = by_name(admin);
    NodeMetadata {
        identity,
        state: NodeState::default(),
    }
}

fn refused(error: &proxy_config::Diagnostic) -> RefusedResource {
    RefusedResource {
        resource: error.resource.clone(),
        fault: fault_text(error),
    }
}

/// The fault without the resource, which is told beside it.
fn fault_text(error: &proxy_config::Diagnostic) -> String {
    let text = error.to_string();
    let prefix = format!("{}: ", error.resource);
    text.strip_prefix(&prefix)
        .map_or_else(|| text.clone(), str::to_owned)
}

fn listener_facts(active: &InForce) -> Vec<ListenerInfo> {
    let facts = active.listeners.iter().map(|outcome| ListenerInfo {
        name: outcome.name.to_string(),
        bind: outcome.bind,
        state: if outcome.result.is_ok() {
            "listening"
        } else {
            "failed"
        }
        .to_owned(),
        fault: outcome.result.as_ref().err().map(ToString::to_string),
    });
    facts.collect()
}

/// How long a node must have been up before a member that it never heard of counts as dead: gossip
/// has reached everybody by then.
const HEARD_ALL_AFTER: std::time::Duration = std::time::Duration::from_secs(20);

/// Who lives, as the gossip of this node knows it.
pub(crate) struct GossipLiveness {
    mesh: Arc<Gossip>,
    start: Instant,
}

impl GossipLiveness {
    pub(crate) fn new(mesh: Arc<Gossip>) -> Self {
        Self {
            mesh,
            start: Instant::now(),
        }
    }
}

impl Liveness for GossipLiveness {
    fn state(&self, id: NodeId) -> MemberState {
        match self
            .mesh
            .peers()
            .borrow()
            .peer(id)
            .map(|peer| peer.liveness)
        {
            Some(mesh_gossip::Liveness::Alive) => MemberState::Alive,
            Some(mesh_gossip::Liveness::Down | mesh_gossip::Liveness::Left) => MemberState::Dead,
            None if self.start.elapsed() < HEARD_ALL_AFTER => MemberState::Unknown,
            None => MemberState::Dead,
        }
    }

    fn version(&self, id: NodeId) -> Option<Version> {
        let peers = self.mesh.peers().borrow().clone();
        peers.peer(id)?.metadata.identity.version.parse().ok()
    }
}

/// What resources select this node by: its name, and its labels with its zone among them.
pub(crate) fn target(options: &NodeOptions) -> proxy_config::compiled::TargetNode {
    let mut labels = BTreeMap::clone(&options.labels);
    if let Some(zone) = &options.zone {
        labels.insert("zone".to_owned(), zone.clone());
    }
    proxy_config::compiled::TargetNode {
        node: options.name.clone(),
        labels,
        proxy_ip: options.proxy_ip,
    }
}
