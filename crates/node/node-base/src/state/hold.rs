//! Why a node does not run the mesh's config: it is pinned, or it has quarantined a version.

use std::fmt;

use mesh_gossip::{NodeState, RefusedResource};
use model::ConfigRevision;
use model::reason::{ConfigReason, Explanation};
use serde::{Deserialize, Serialize};

/// The resource name under which a node refuses a config as a whole.
pub const RESOURCE: &str = "config";

/// How a node failed right after it applied a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    /// The process ended without a shutdown. Something else may have killed it.
    ProcessDied,
    WorkerPanicked,
    WorkerHung,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ProcessDied => "the process died",
            Self::WorkerPanicked => "a worker panicked",
            Self::WorkerHung => "a worker hung",
        })
    }
}

/// A version that this node does not apply again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quarantine {
    pub revision: ConfigRevision,
    /// The last failure.
    pub failure: Failure,
    /// How often the quarantine was lifted, only for the version to fail again.
    pub retries: u32,
}

/// What keeps a node on an earlier config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    Pinned(ConfigRevision),
    Quarantined(Quarantine),
}

impl Hold {
    /// The form in which the status shows the hold of a node that runs `active`.
    pub fn refusal(self, active: ConfigRevision) -> RefusedResource {
        let (reason, cause, remedy) = match self {
            Self::Pinned(pinned) if pinned == active => (
                ConfigReason::Pinned,
                format!("pinned to version {pinned}"),
                "run `skein config unpin` on this node to follow the mesh again",
            ),
            Self::Pinned(pinned) => (
                ConfigReason::Pinned,
                format!("pinned to version {pinned}, which is not on disk"),
                "run `skein config unpin` on this node, or pin another version",
            ),
            Self::Quarantined(Quarantine {
                revision, failure, ..
            }) => (
                ConfigReason::Quarantined(revision.0),
                format!("version {revision} is quarantined after repeated failures ({failure})"),
                "roll it back or apply a fix, or retry it with `skein config unpin` on this node",
            ),
        };
        RefusedResource::new(RESOURCE.to_owned(), reason, Explanation::new(cause, remedy))
    }
}

/// The form in which the status shows that a worker has crashed on a node that runs `active`.
pub fn worker_crash(active: ConfigRevision) -> RefusedResource {
    let cause = format!("a worker crashed at version {active}");
    RefusedResource::new(
        RESOURCE.to_owned(),
        ConfigReason::WorkerCrashed(active.0),
        Explanation::new(cause, "see this node's log"),
    )
}

/// Why the node with this state refuses the mesh's config as a whole, if it does.
pub fn gossiped(state: &NodeState) -> Option<&str> {
    let refused = state.refused.iter().find(|it| it.resource == RESOURCE)?;
    Some(&refused.fault)
}
