//! What the local node knows at the moment of a query, without asking any other.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use control_api::v1;
use mesh_report::quorum::{QuorumLoss, Voter};
use mesh_report::view::{MissingNode, Origin, ViewError};
use mesh_report::voter::Evidence;
use node_base::state::active_config::ActiveConfig;
use node_base::state::info::NodeInfo;
use node_base::state::store::StoreHandle;
use node_config::cache::ConfigCache;
use node_config::staging::record::unix_ms;
use node_mesh::reports::{Fetched, Reporters};
use node_services::catalog::Catalog;
use proxy_config::resource::NodeSelector;
use store_mvcc::Image;
use store_raft::RaftStatus;
use tokio::sync::watch;

use crate::status::handle::{MeshHealth, StatusHandle};
use crate::status::problems::OpenProblems;
use crate::status::symptoms::SymptomsPart;
use crate::views::crashes::ReportedCrashes;

/// How often a view is worth querying, unless the size of the mesh makes that too expensive.
pub(super) const REFRESH: Duration = Duration::from_secs(2);

/// Everything that views are derived from.
pub struct ViewSources {
    pub info: Arc<NodeInfo>,
    pub status: StatusHandle,
    pub store: StoreHandle,
    pub config: ConfigCache,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub reporters: Reporters,
    pub services: Catalog,
    pub problems: OpenProblems,
    pub symptoms: Arc<SymptomsPart>,
    pub crashes: ReportedCrashes,
}

/// The local state that one view is built from.
pub(super) struct Context {
    pub(super) info: Arc<NodeInfo>,
    /// This node and the present time, with no missing nodes.
    pub(super) origin: Origin,
    pub(super) status: v1::StatusResponse,
    pub(super) raft: RaftStatus,
    /// The evidence about each of `raft.voters`. Empty on an agent.
    pub(super) voters: Vec<Evidence>,
    pub(super) failure_tolerance: Option<usize>,
    /// The newest local image, which may lag without a quorum. `None` while the store is not open.
    pub(super) image: Option<Image>,
    pub(super) config: ConfigCache,
    pub(super) active: Arc<ActiveConfig>,
}

impl Context {
    pub(super) fn new(sources: &ViewSources) -> Self {
        let MeshHealth {
            status,
            raft,
            voters,
            failure_tolerance,
        } = sources.status.mesh_health();
        let store = sources.store.get();
        Self {
            info: Arc::clone(&sources.info),
            origin: Origin {
                reported_by: status.answered_by.clone(),
                time_ms: unix_ms(SystemTime::now()),
                refresh_ms: REFRESH.as_millis() as u64,
                missing: Vec::new(),
                quorum_loss: quorum_loss(&status, &raft),
            },
            raft,
            voters,
            failure_tolerance,
            status,
            image: store.map(|store| store.image()),
            config: sources.config.clone(),
            active: sources.active.borrow().clone(),
        }
    }

    /// The image, for a view that cannot do without it.
    pub(super) fn stored(&self) -> Result<&Image, ViewError> {
        let message = "this node's store is not open; use another server";
        (self.image.as_ref()).ok_or_else(|| ViewError::Unavailable(message.to_owned()))
    }

    /// The origin of a view that merges `fetched`.
    pub(super) fn origin_of(&self, fetched: &Fetched) -> Origin {
        let missing = fetched.missing.iter().map(|(node, reason)| MissingNode {
            node: node.to_string(),
            reason: reason.clone(),
            unresponsive: Some(fetched.unresponsive.contains(node)),
        });
        Origin {
            missing: missing.collect(),
            ..self.origin.clone()
        }
    }

    /// The origin of a view that need not be queried more often than every `refresh`.
    pub(super) fn origin_every(&self, refresh: Duration) -> Origin {
        Origin {
            refresh_ms: refresh.as_millis() as u64,
            ..self.origin.clone()
        }
    }

    /// Checks a `node` parameter.
    pub(super) fn check_node(&self, name: &str) -> Result<(), ViewError> {
        match self.status.nodes.iter().any(|node| node.name == name) {
            true => Ok(()),
            false => Err(ViewError::NotFound(
                "the mesh has no node with this name; see `skein status`".to_owned(),
            )),
        }
    }
}

/// `None` during an election, too.
fn quorum_loss(status: &v1::StatusResponse, raft: &RaftStatus) -> Option<String> {
    if status.has_quorum {
        return None;
    }
    if control_api::is_from_removed_server(status) {
        return Some(QuorumLoss::of_removed(&status.answered_by).notice());
    }
    let votes = |node: &&v1::NodeStatus| raft.voters.iter().any(|it| it.id.0 == node.id);
    let loss = QuorumLoss::new(status.nodes.iter().filter(votes).map(|voter| Voter {
        name: &voter.name,
        is_down: voter.state() == v1::ConfigState::Down,
        has_lost_log: control_api::has_lost_log(voter),
    }));
    loss.lacks_majority().then(|| loss.notice())
}

/// The labels of a node that does not respond may be unknown.
pub(super) fn may_select(selector: &NodeSelector, node: &str, context: &Context) -> bool {
    match selector {
        NodeSelector::Names(names) => names.iter().any(|it| it.as_str() == node),
        NodeSelector::Labels(wanted) => {
            let known = context.status.nodes.iter().find(|it| it.name == node);
            let labels = known.map(|it| &it.labels).filter(|it| !it.is_empty());
            labels.is_none_or(|it| wanted.iter().all(|(key, value)| it.get(key) == Some(value)))
        }
    }
}
