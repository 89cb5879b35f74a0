//! A read-only view of the whole node, from which all status reports are built.

use std::sync::Arc;
use std::time::Instant;

use control_api::{LOST_LOG_WARNING, REMOVED_WARNING, v1};
use lifecycle::TaskFailure;
use mesh_gossip::{Gossip, NodeMetadata, NodeState, Peers, RefusedResource, Warning};
use mesh_report::voter::Evidence;
use model::ConfigRevision;
use model::reason::{ConfigReason, Explanation};
use node_base::net::certificates::Certificates;
use node_base::state::active_config::ActiveConfig;
use node_base::state::hold;
use node_base::state::info::NodeInfo;
use node_base::state::stamp;
use node_base::state::store::{StoreHandle, StoreState};
use node_mesh::membership::MembershipStatus;
use node_proxy::discovery::dns;
use node_proxy::discovery::health::Standing;
use node_proxy::discovery::registrations::Registrations;
use node_services::certificates::CertificateKeeper;
use node_services::problems::Problems;
use node_trust::identity::local::LocalIdentity;
use parking_lot::Mutex;
use proxy_dns::DnsDiscovery;
use proxy_server::{ClusterError, FileRoots, FilterError, WorkerLiveness, WorkerState};
use store_mvcc::Image;
use store_raft::{RaftStatus, Role, Store};
use tokio::sync::watch;

use crate::status::board::{Inputs, StatusBoard};
use crate::status::load::Load;
use crate::status::{metadata, voters};

/// The most invalid registrations that are gossiped. The metrics have the full count.
const REGISTRATION_WARNINGS_MAX: usize = 3;
/// The same for containers. `skein doctor` lists more.
const CONTAINER_WARNINGS_MAX: usize = 3;

/// Everything that the status is derived from.
pub struct StatusSources {
    pub info: Arc<NodeInfo>,
    pub store: StoreHandle,
    pub gossip: Arc<Gossip>,
    pub certificates: Certificates,
    pub identity: Option<LocalIdentity>,
    pub registrations: Arc<Registrations>,
    pub dns: Arc<DnsDiscovery>,
    pub services: Problems,
    pub service_certificates: CertificateKeeper,
    pub standing: watch::Receiver<Standing>,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub challenge_revision: watch::Receiver<i64>,
    pub cluster_errors: watch::Receiver<Vec<ClusterError>>,
    pub filter_errors: watch::Receiver<Vec<FilterError>>,
    pub file_roots: Arc<FileRoots>,
    pub workers: WorkerLiveness,
    pub membership: watch::Receiver<MembershipStatus>,
    pub load: watch::Receiver<Load>,
    pub task_failures: watch::Receiver<Vec<TaskFailure>>,
}

/// The mesh status, and what it means for the quorum.
pub struct MeshHealth {
    pub status: v1::StatusResponse,
    /// On an agent, only the leader and the voters' ids are set.
    pub(crate) raft: RaftStatus,
    /// The evidence about each of `raft.voters`. Empty on an agent.
    pub(crate) voters: Vec<Evidence>,
    pub failure_tolerance: Option<usize>,
}

/// Builds status reports on demand. Cheap to clone. The sources are visible only inside `status`.
#[derive(Clone)]
pub struct StatusHandle {
    pub(super) sources: Arc<StatusSources>,
    pub(super) board: Arc<StatusBoard>,
    pub(crate) surveyed: Arc<Mutex<voters::Surveyed>>,
}

impl StatusHandle {
    pub fn new(sources: StatusSources) -> Self {
        Self {
            sources: Arc::new(sources),
            board: Arc::default(),
            surveyed: Arc::default(),
        }
    }

    /// What this node gossips about itself.
    pub fn metadata(&self) -> NodeMetadata {
        let sources = &*self.sources;
        let active = sources.active.borrow().clone();
        let mut refused = self.refused(&active);
        if sources
            .workers
            .states()
            .any(|it| it == WorkerState::Crashed)
        {
            refused.push(hold::worker_crash(active.revision()));
        }
        let load_percent = sources.load.borrow().published_percent;
        let identity = metadata::identity(&sources.info, sources.gossip.address());
        // After a restore, an agent is in the new mesh before it runs that mesh's config. Peers
        // would take the old revision for a committed one.
        let is_foreign = sources.info.is_agent() && active.mesh_id != identity.mesh_id;
        let store = sources.store.state();
        let is_opening = !sources.info.is_agent() && matches!(store, StoreState::Opening);
        let peers = sources.gossip.peers().borrow().clone();
        let raft = store.store().map(|store| store.status());
        let leading = raft.filter(|raft| raft.role == Role::Leader && raft.quorum);
        let state = NodeState {
            config_revision: match is_foreign {
                true => ConfigRevision::default(),
                false => active.revision(),
            },
            config_stamp: match sources.info.is_agent() && active.is_from_disk {
                true => Some(stamp::UNCONFIRMED),
                false => active.stamp,
            },
            refused_count: refused.len(),
            refused,
            warnings: self.warnings(),
            listeners: active.listeners.iter().map(metadata::listener).collect(),
            listener_count: active.listeners.len(),
            store_fault: self.store_error(),
            store_stopped: is_opening || store.stop_reason().is_some(),
            startup: metadata::startup(&sources.info, &store),
            workers: sources.info.options.workers,
            load_percent,
            challenge_revision: *sources.challenge_revision.borrow(),
            certificates_valid_from: sources.service_certificates.valid_from(),
            quorum: leading.map(|raft| voters::judge(&raft, &self.voter_evidence(&raft, &peers))),
        };
        NodeMetadata { identity, state }
    }

    fn voter_evidence(&self, raft: &RaftStatus, peers: &Peers) -> Vec<Evidence> {
        let startup = self.sources.store.state().startup();
        voters::gather(raft, startup, peers, &self.surveyed.lock())
    }

    /// The status of every node, as seen from this one.
    pub fn mesh_status(&self) -> v1::StatusResponse {
        self.mesh_health().status
    }

    /// The same, with the voters of that moment.
    pub fn mesh_health(&self) -> MeshHealth {
        let info = &self.sources.info;
        let peers = self.sources.gossip.peers().borrow().clone();
        let store = self.sources.store.get();
        let not_open = || RaftStatus::not_open(info.id, info.mesh_id());
        let mut raft = store.as_ref().map_or_else(not_open, Store::status);
        let evidence = self.voter_evidence(&raft, &peers);
        let quorum = match info.is_agent() {
            true => voters::adopt_gossiped(&peers, &mut raft).unwrap_or_default(),
            false => voters::judge(&raft, &evidence),
        };
        let mut status = self.board.status(&Inputs {
            local: &self.metadata(),
            raft: &raft,
            voters: &quorum.voters,
            peers: &peers,
            image: &store.as_ref().map_or_else(Image::default, Store::image),
            quota_bytes: info.options.limits.quota_bytes,
            started: info.started,
            now: Instant::now(),
        });
        self.warn_of_unreachable(&mut status);
        self.warn_of_removal(&mut status);
        let voters: Vec<u64> = raft.voters.iter().map(|voter| voter.id.0).collect();
        MeshHealth {
            failure_tolerance: control_api::failure_tolerance(&status, &voters),
            status,
            raft,
            voters: evidence,
        }
    }

    fn warn_of_unreachable(&self, status: &mut v1::StatusResponse) {
        for (name, Warning { about, fault }) in self.sources.services.catalog.unreachable() {
            // The nodes are sorted by name, and one may be listed beside its dead predecessor.
            let first = status
                .nodes
                .partition_point(|it| it.name.as_str() < name.as_str());
            let mut named = status.nodes[first..]
                .iter_mut()
                .take_while(|it| it.name == name.as_str());
            if let Some(node) = named.find(|it| it.state() != v1::ConfigState::Down) {
                node.warnings.push(v1::Warning { about, fault });
            }
        }
    }

    /// To a removed server the other voters seem to be down, which must not pass for a lost quorum.
    fn warn_of_removal(&self, status: &mut v1::StatusResponse) {
        let info = &self.sources.info;
        let is_removed = self.is_leaving() || self.sources.membership.borrow().is_removed;
        if is_removed
            && !status.has_quorum
            && !info.is_agent()
            && let Some(own) = status.nodes.iter_mut().find(|it| it.id == info.id.0)
        {
            own.warnings.push(v1::Warning {
                about: REMOVED_WARNING.to_owned(),
                fault: "its view of the other nodes is outdated".to_owned(),
            });
        }
    }

    /// The newest config revision that the local store or any peer is known to have.
    pub fn newest_revision(&self) -> ConfigRevision {
        let local = self.sources.store.config_revision();
        let received = self.sources.info.received_revision().unwrap_or_default();
        local.max(received).max(self.board.newest())
    }

    /// Whether this node is a member of the store cluster, or an agent that has reached a server.
    pub fn has_joined(&self) -> bool {
        let store = self.sources.store.get();
        store.is_some_and(|store| store.status().is_member())
            || self.sources.info.received_revision().is_some()
    }

    /// Whether this node runs `revision` because a roll-out has not reached it.
    pub fn is_waiting(&self, revision: ConfigRevision) -> bool {
        self.board
            .waiting()
            .contains(&self.sources.info.options.name, revision)
    }

    /// Whether the mesh has removed this node, or is about to.
    pub fn is_leaving(&self) -> bool {
        self.sources.identity.iter().any(LocalIdentity::is_leaving)
    }

    /// Set while this node fails the traffic that its peers serve.
    pub fn isolation(&self) -> Option<&'static str> {
        self.sources.standing.borrow().unready_reason
    }

    /// Set while another mesh takes this node's address for one of its own, and no user has
    /// configured this one.
    pub fn mistaken_founding(&self) -> Option<Explanation> {
        let warning = self.sources.identity.as_ref()?.other_mesh_warning()?;
        self.sources.active.borrow().is_blank().then_some(warning)
    }

    /// The most serious problem of the control plane, if any. The proxy keeps serving regardless.
    pub fn store_error(&self) -> Option<String> {
        let sources = &*self.sources;
        if let Some(address) = sources.gossip.peers().borrow().duplicate_id {
            return Some(format!(
                "another process at {address} has this node's id: a data directory was copied; \
                 stop one of the two, and move its copy aside"
            ));
        }
        let store = sources.store.state();
        store
            .stop_reason()
            .or_else(|| store_server::state_error(&store.store()?))
            .or_else(|| Some(store.store()?.status().write_stall()?.to_string()))
            .or_else(|| sources.membership.borrow().error.clone())
            .or_else(|| store_server::import_warning(&store.store()?))
            .or_else(|| sources.identity.as_ref()?.warning())
            .or_else(|| sources.certificates.warning())
            .or_else(|| sources.info.feed.as_ref()?.borrow().error.clone())
            .or_else(|| {
                let failures = sources.task_failures.borrow();
                let TaskFailure { task, error } = failures.first()?;
                Some(format!(
                    "the task `{task}` exited: {error}; restart this node"
                ))
            })
            .or_else(|| store.store()?.reversion())
    }

    /// A pin or a quarantine, the resources that failed to compile, the clusters whose TLS files
    /// are unusable, the filters that failed to start, and the forbidden `files` roots.
    pub(super) fn refused(&self, active: &ActiveConfig) -> Vec<RefusedResource> {
        let other = |resource: String, error: &str| {
            RefusedResource::new(
                resource,
                ConfigReason::Other,
                Explanation::from_sentence(error),
            )
        };
        let errors = self.sources.cluster_errors.borrow();
        let clusters = errors
            .iter()
            .map(|it| other(format!("Cluster/{}", it.name), &it.error.to_string()));
        let rejected = active.compiled.rejected.iter().map(metadata::refused);
        let errors = self.sources.filter_errors.borrow();
        let filters = errors
            .iter()
            .map(|it| other(it.resource.to_string(), &it.message));
        let hold = active.hold.map(|it| it.refusal(active.revision()));
        let refused = hold.into_iter().chain(rejected);
        let roots = self
            .sources
            .file_roots
            .errors()
            .into_iter()
            .filter(|it| it.is_refusal);
        let roots = roots
            .map(|it| RefusedResource::new(it.resource, ConfigReason::FilesRoot, it.explanation));
        refused
            .chain(clusters)
            .chain(filters)
            .chain(roots)
            .collect()
    }

    /// A lost log, invalid registrations and containers, names that fail to resolve, unusable roots,
    /// and unreachable endpoints.
    fn warnings(&self) -> Vec<Warning> {
        let lost_log = self.sources.store.get().filter(Store::has_lost_log);
        let lost_log = lost_log.map(|_| Warning {
            about: LOST_LOG_WARNING.to_owned(),
            fault: "it cannot vote until it has rejoined".to_owned(),
        });
        let invalid = self.sources.registrations.errors(REGISTRATION_WARNINGS_MAX);
        let invalid = invalid.iter().map(metadata::warning);
        let containers = self.sources.services.of_containers().into_iter();
        let containers = containers
            .take(CONTAINER_WARNINGS_MAX)
            .map(|fault| Warning {
                about: "containers".to_owned(),
                fault,
            });
        let roots = self
            .sources
            .file_roots
            .errors()
            .into_iter()
            .filter(|it| !it.is_refusal);
        let roots = roots.map(|it| Warning {
            about: it.resource,
            fault: it.explanation.to_string(),
        });
        lost_log
            .into_iter()
            .chain(invalid)
            .chain(containers)
            .chain(dns::warnings(&self.sources.dns))
            .chain(self.sources.standing.borrow().warnings.clone())
            .chain(roots)
            .collect()
    }
}
