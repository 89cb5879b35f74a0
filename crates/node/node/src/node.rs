//! Assembles a node: creates its shared state and connects the handles to it. Spawns no task of the
//! node; `control_plane` does.

use std::sync::Arc;
use std::time::SystemTime;

use lifecycle::{Executor, Tasks};
use mesh_gossip::{Cell, GOSSIP_INTERVAL, Gossip, GossipConfig, KeyRing, NodeMetadata};
use mesh_health::{HealthView, Reports};
use model::NodeId;
use node_agents::cells;
use node_api::admin_pages::AdminPages;
use node_api::control::mesh::MeshService;
use node_api::ports::Api;
use node_base::audit::AuditLog;
use node_base::last_known_good::ConfigWriter;
use node_base::net::certificates::Certificates;
use node_base::net::sockets::Sockets;
use node_base::options::NodeOptions;
use node_base::state::info::NodeInfo;
use node_base::state::phase::{Phase, PhaseHandle};
use node_base::state::store::{StoreHandle, StoreState};
use node_config::admission::ConfigAdmission;
use node_config::cache::ConfigCache;
use node_mesh::backup::BackupStats;
use node_mesh::membership::{MembershipStatus, generation, known_peers, last_address};
use node_mesh::reports::Reporters;
use node_observe::status::handle::{StatusHandle, StatusSources};
use node_observe::status::load::Load;
use node_observe::status::problems::OpenProblems;
use node_observe::status::symptoms::SymptomsPart;
use node_observe::status::{metadata, metrics};
use node_observe::views::crashes::ReportedCrashes;
use node_observe::views::{CertificatesPart, ViewSources, Views};
use node_proxy::discovery::health::Standing;
use node_proxy::{acme, tickets};
use node_services::health::Hosts;
use node_trust::identity::adoption::Adoption;
use node_trust::records::Records;
use node_trust::secrets::data_keys::Transit;
use parking_lot::Mutex;
use proxy_server::health_check::HealthChecker;
use store_raft::Store;
use store_server::{PeerChannels, StoreServer};
use telemetry::Registry;
use tokio::sync::watch;

use crate::data_dir::{self, RejoinCause};
use crate::data_plane::DataPlane;
use crate::error::RunError;
use crate::identity::NodeIdentity;
use crate::key_files;

/// One run of the control plane, with the data plane that it drives.
pub(crate) struct Node {
    pub(crate) info: Arc<NodeInfo>,
    pub(crate) data_plane: DataPlane,
    pub(crate) certificates: Certificates,
    /// Set in a mesh with the built-in CA.
    pub(crate) identity: Option<NodeIdentity>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) peer_channels: PeerChannels,
    pub(crate) reporters: Reporters,
    /// This node's verdicts on the health of endpoints.
    pub(crate) verdicts: watch::Receiver<Arc<Reports>>,
    /// The failing hosts that only the relay knows of.
    pub(crate) relayed_hosts: watch::Sender<Hosts>,
    pub(crate) store: watch::Sender<StoreState>,
    pub(crate) phase: watch::Sender<Phase>,
    pub(crate) config_cache: ConfigCache,
    pub(crate) config_writer: Arc<ConfigWriter>,
    /// [`Handover::applied`] of the previous run; `None` in the process's first.
    pub(crate) previously_applied: Option<u64>,
    pub(crate) tasks: Tasks,
    /// Runs gossip, DNS discovery and the admin port.
    pub(crate) mesh_executor: Executor,
    /// Runs health checks and merges their results.
    pub(crate) health_executor: Executor,
}

/// What the servers and tasks take ownership of when they start.
pub(crate) struct Startup {
    pub(crate) sockets: Sockets,
    pub(crate) api: Api,
    pub(crate) status: StatusHandle,
    pub(crate) outputs: TaskOutputs,
}

/// The writing ends of the state that exactly one task updates.
pub(crate) struct TaskOutputs {
    pub(crate) checker: HealthChecker,
    pub(crate) verdicts: watch::Sender<Arc<Reports>>,
    pub(crate) health: watch::Sender<Arc<HealthView>>,
    pub(crate) standing: watch::Sender<Standing>,
    pub(crate) membership: watch::Sender<MembershipStatus>,
    pub(crate) load: watch::Sender<Load>,
    pub(crate) backups: Arc<BackupStats>,
}

/// What one run of the control plane passes to the next.
#[derive(Clone)]
pub(crate) struct Handover {
    pub(crate) data_plane: DataPlane,
    /// The highest log index that clients may have read.
    pub(crate) applied: u64,
}

/// Why a run of the control plane ended.
pub(crate) enum Exit {
    /// The node received a signal to stop.
    Stopped,
    /// The node is ready to rejoin as a new member.
    Rejoin(RejoinCause),
    /// The disk was full and has space again, so the store can be reopened.
    DiskRecovered,
}

impl Node {
    /// Opens the data directory, binds the ports, and starts gossip. Also starts the data plane,
    /// unless it is handed over.
    pub(crate) async fn assemble(
        options: NodeOptions,
        handover: Option<Handover>,
        audit: &AuditLog,
    ) -> Result<(Self, Startup), RunError> {
        let data_dir = data_dir::open(&options.data_dir)?;
        let identity = NodeIdentity::load(&options)?;
        let certificates = load_certificates(&options, identity.as_ref()).await?;
        let id = data_dir.identity().node_id;
        refuse_copy(&options, id, identity.as_ref(), &certificates).await?;
        // Bind first, so that a port in use fails the start before any traffic is accepted.
        let sockets = Sockets::bind(&options).await?;
        let previously_applied = handover.as_ref().map(|it| it.applied);
        let data_plane = match handover {
            Some(handover) => handover.data_plane,
            None => DataPlane::start(&options).await?,
        };
        if identity.as_ref().is_some_and(|it| it.transition.is_none()) {
            data_plane.data_keys.set_transit(Transit::PeerTls);
        }
        let started = SystemTime::now();
        let known_peers = known_peers::load(&options.data_dir);
        let info = Arc::new(NodeInfo {
            id,
            data_dir,
            generation: generation::next(&options.data_dir, started),
            started,
            audit: audit.clone(),
            has_known_peers: !known_peers.is_empty(),
            feed: (identity.as_ref()).and_then(|it| Some(it.feed.as_ref()?.subscribe())),
            options,
        });
        last_address::save(&info);
        let gossip = gossip_config(&info, &sockets, known_peers, data_plane.gossip_keys.clone());
        let mesh_executor = Executor::start("mesh")?;
        let gossip = Arc::new(mesh_executor.enter(|| start_gossip(gossip, identity.as_ref()))?);
        if identity.is_some() && !info.is_agent() {
            cells::warm_up::begin(&gossip).await;
        }
        let running_config = data_plane.active.borrow().compiled.checked();
        let store = watch::Sender::new(StoreState::Opening);
        let verdicts = watch::Sender::default();
        let peer_channels = PeerChannels::new(certificates.dialer());
        let reporters = Reporters::new(
            Arc::clone(&info),
            data_plane.local_reports(verdicts.subscribe(), info.options.target()),
            StoreHandle::new(&store),
            gossip.peers(),
            peer_channels.clone(),
        );
        let node = Self {
            config_cache: ConfigCache::starting_from(running_config),
            config_writer: Arc::new(ConfigWriter::new(info.options.data_dir.clone())),
            info,
            data_plane,
            certificates,
            identity,
            gossip,
            peer_channels,
            reporters,
            verdicts: verdicts.subscribe(),
            relayed_hosts: watch::Sender::default(),
            store,
            phase: watch::Sender::new(Phase::Running),
            previously_applied,
            tasks: Tasks::default(),
            mesh_executor,
            health_executor: Executor::start_low_priority("health")?,
        };
        let startup = node.startup(sockets, verdicts);
        Ok((node, startup))
    }

    /// The store, if it is open.
    pub(crate) fn store(&self) -> Option<Store> {
        self.store.borrow().store()
    }

    pub(crate) fn store_handle(&self) -> StoreHandle {
        StoreHandle::new(&self.store)
    }

    pub(crate) fn admission(&self) -> Arc<ConfigAdmission> {
        let (cache, keys) = (self.config_cache.clone(), self.data_plane.data_keys.clone());
        let own = metadata::identity(&self.info, self.gossip.address());
        Arc::new(ConfigAdmission::new(cache, keys).with_nodes(own, self.gossip.peers()))
    }

    pub(crate) fn adoption(&self, server: &StoreServer) -> Adoption {
        let (keys, limits) = (&self.data_plane.data_keys, &self.info.options.limits);
        Adoption {
            info: Arc::clone(&self.info),
            server: server.clone(),
            records: Records::new(server.clone(), keys.clone(), limits.clone()),
            keys: keys.clone(),
            gossip_keys: self.data_plane.gossip_keys.clone(),
            has_identity: self.identity.is_some(),
        }
    }

    /// What the next run inherits. Call it after this run has stopped.
    pub(crate) fn handover(&self) -> Handover {
        let applied = self.store().map(|store| store.applied());
        Handover {
            data_plane: self.data_plane.for_restart(&self.info.options),
            applied: applied.max(self.previously_applied).unwrap_or(0),
        }
    }

    fn startup(&self, sockets: Sockets, verdicts: watch::Sender<Arc<Reports>>) -> Startup {
        let data_plane = &self.data_plane;
        let outputs = TaskOutputs {
            checker: HealthChecker::with_keys(Arc::new(data_plane.data_keys.clone()))
                .with_dialer(data_plane.proxy.local_dialer()),
            verdicts,
            health: watch::Sender::default(),
            standing: watch::Sender::default(),
            membership: watch::Sender::default(),
            load: watch::Sender::default(),
            backups: Arc::default(),
        };
        let status = StatusHandle::new(StatusSources {
            info: Arc::clone(&self.info),
            store: self.store_handle(),
            gossip: Arc::clone(&self.gossip),
            certificates: self.certificates.clone(),
            identity: self.identity.as_ref().map(|it| it.local.clone()),
            registrations: Arc::clone(&data_plane.registrations),
            dns: Arc::clone(&data_plane.dns),
            active: data_plane.active.subscribe(),
            challenge_revision: data_plane.certificates.challenge_revision(),
            cluster_errors: data_plane.proxy.cluster_errors(),
            filter_errors: data_plane.proxy.filter_errors(),
            file_roots: data_plane.proxy.file_roots(),
            services: data_plane.services.problems.clone(),
            service_certificates: data_plane.services.certificates.clone(),
            standing: outputs.standing.subscribe(),
            workers: data_plane.proxy.liveness(),
            membership: outputs.membership.subscribe(),
            load: outputs.load.subscribe(),
            task_failures: self.tasks.watch_failures(),
        });
        Startup {
            sockets,
            api: self.api(&status, &outputs),
            status,
            outputs,
        }
    }

    fn api(&self, status: &StatusHandle, outputs: &TaskOutputs) -> Api {
        let data_plane = &self.data_plane;
        let mut registry = Registry::default();
        data_plane.proxy.metrics().register(&mut registry);
        self.gossip.counters().register(&mut registry);
        self.info.audit.register(&mut registry);
        self.certificates.register(&mut registry);
        let (managed, active) = (
            data_plane.certificates.clone(),
            data_plane.active.subscribe(),
        );
        acme::metrics::register(&mut registry, managed, active);
        tickets::local::register(&mut registry, data_plane.proxy.ticket_keys());
        if let Some(identity) = &self.identity {
            identity.local.register(&mut registry);
        }
        outputs.checker.register(&mut registry);
        data_plane.services.certificates.register(&mut registry);
        data_plane.services.problems.register(&mut registry);
        let workers = data_plane.proxy.liveness();
        node_proxy::metrics::register(&mut registry, data_plane.active.subscribe(), workers);
        metrics::register(&mut registry, status.clone(), Arc::clone(&outputs.backups));
        let problems = OpenProblems::default();
        registry.register_collector(Box::new(problems.clone()));
        let mesh_service = MeshService {
            info: Arc::clone(&self.info),
            status: status.clone(),
            proxy: Arc::clone(&data_plane.proxy),
            registrations: Arc::clone(&data_plane.registrations),
            dns: Arc::clone(&data_plane.dns),
            active: data_plane.active.subscribe(),
            peers: self.gossip.peers(),
            health: outputs.health.subscribe(),
            local_reports: outputs.checker.reports(),
            users: None,
        };
        Api {
            client_limits: crate::file_limit::client_port_limits(),
            info: Arc::clone(&self.info),
            store: self.store_handle(),
            certificates: self.certificates.clone(),
            guards: self.identity.as_ref().map(NodeIdentity::guards),
            transition: self.identity.as_ref().and_then(|it| it.transition.clone()),
            data_keys: data_plane.data_keys.clone(),
            admission: self.admission(),
            config_cache: self.config_cache.clone(),
            admin_pages: Arc::new(AdminPages {
                status: status.clone(),
                phase: PhaseHandle::new(&self.phase),
                active: data_plane.active.subscribe(),
                views: self.views(status, mesh_service.clone(), problems),
                audit: self.info.audit.clone(),
                registry: Mutex::new(registry),
            }),
            reporters: self.reporters.clone(),
            mesh_service,
        }
    }

    pub(crate) fn certificates_part(&self) -> Arc<CertificatesPart> {
        Arc::new(CertificatesPart {
            proxy: Arc::clone(&self.data_plane.proxy),
            ports: self.certificates.clone(),
            identity: self.identity.as_ref().map(|it| it.local.clone()),
        })
    }

    fn views(&self, status: &StatusHandle, mesh: MeshService, problems: OpenProblems) -> Views {
        let proxy = self.data_plane.proxy.metrics();
        let symptoms = Arc::new(SymptomsPart::new(status.clone(), proxy, problems.clone()));
        self.reporters.local().add_part(symptoms.clone());
        self.reporters.local().add_part(self.certificates_part());
        let sources = ViewSources {
            info: Arc::clone(&self.info),
            status: status.clone(),
            store: self.store_handle(),
            config: self.config_cache.clone(),
            active: self.data_plane.active.subscribe(),
            reporters: self.reporters.clone(),
            services: self.data_plane.services.catalog.clone(),
            problems,
            symptoms,
            crashes: ReportedCrashes::default(),
        };
        Views::new(
            sources,
            Box::new(move |request, scope| mesh.explanation(request, scope)),
        )
    }
}

async fn load_certificates(
    options: &NodeOptions,
    identity: Option<&NodeIdentity>,
) -> Result<Certificates, RunError> {
    let files = key_files::certificates(options).await?;
    Ok(match identity {
        Some(identity) => identity.certificates(files),
        None => files,
    })
}

async fn refuse_copy(
    options: &NodeOptions,
    id: NodeId,
    identity: Option<&NodeIdentity>,
    certificates: &Certificates,
) -> Result<(), RunError> {
    let local = identity.map(|it| &it.local);
    match last_address::find_original(options, id, local, certificates.dialer()).await {
        Some(address) => Err(RunError::Duplicate(address)),
        None => Ok(()),
    }
}

fn gossip_config(
    info: &NodeInfo,
    sockets: &Sockets,
    known_peers: Vec<String>,
    keys: KeyRing,
) -> GossipConfig {
    GossipConfig {
        generation: info.generation,
        bind: sockets.gossip_bind,
        cell: match info.is_agent() {
            true => cells::saved::load(&info.options.data_dir, &known_peers),
            false => Cell::default(),
        },
        seeds: [info.options.join.clone(), known_peers].concat(),
        keys,
        interval: GOSSIP_INTERVAL,
        metadata: NodeMetadata {
            identity: metadata::identity(info, sockets.gossip_advertise),
            state: metadata::initial_state(info),
        },
    }
}

/// With the built-in CA, the keys and further seeds come from the node's credentials.
fn start_gossip(
    mut config: GossipConfig,
    identity: Option<&NodeIdentity>,
) -> Result<Gossip, RunError> {
    let Some(identity) = identity else {
        return Ok(Gossip::start(config)?);
    };
    config.seeds.extend(identity.gossip_seeds());
    config.keys = identity.local.gossip_key_ring();
    let gossip = Gossip::start(config)?;
    // From here on, keys that have gone stale are no reason to exit.
    gossip.set_keys(identity.local.gossip_key_ring());
    Ok(gossip)
}
