//! The `overview` view, which has no parameters.

use serde::{Deserialize, Serialize};

use crate::problem::Problem;
use crate::view::changes::{RolloutView, VersionSummary};
use crate::view::common::{EndpointCounts, Origin, Traffic};

/// The state of the whole mesh.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Overview {
    /// Where the view comes from.
    pub origin: Origin,
    /// The mesh's id, as 16 hexadecimal digits.
    pub mesh_id: String,
    /// The leader's name.
    pub leader: Option<String>,
    /// Whether writes are possible.
    pub has_quorum: bool,
    /// The number of voting members.
    pub voters: usize,
    /// How many more voters may fail; `None` while the members are unknown.
    pub failure_tolerance: Option<usize>,
    /// The newest config version.
    pub config_revision: u64,
    /// The Skein version that the members agreed on.
    pub cluster_version: String,
    /// The traffic of all listeners.
    pub traffic: Traffic,
    /// The last 15 minutes, oldest first.
    pub history: Vec<Sample>,
    /// The nodes, ordered by name.
    pub nodes: Vec<NodeRow>,
    /// The number of listeners.
    pub listeners: usize,
    /// The number of virtual hosts.
    pub virtual_hosts: usize,
    /// The number of clusters.
    pub clusters: usize,
    /// The endpoints of all clusters.
    pub endpoints: EndpointCounts,
    /// What needs attention, worst first.
    pub problems: Vec<Problem>,
    /// The newest version.
    pub last_change: Option<VersionSummary>,
    /// The active roll-out, or else one that ended in the last 15 minutes.
    pub rollout: Option<RolloutView>,
}

/// The traffic of the mesh during one interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Sample {
    /// The start of the interval.
    pub time_ms: u64,
    /// The mean rates and the latency.
    pub traffic: Traffic,
}

/// One node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NodeRow {
    /// Its name.
    pub name: String,
    /// `leader`, `follower`, `learner`, `candidate`, `agent` or `none`.
    pub role: String,
    /// `synced`, `waiting` (for a roll-out), `stale`, `refused`, `unhealthy` (as a voter),
    /// `unknown` or `down`. Without a quorum, `skein ui` also reports `cut off`.
    pub state: String,
    /// Its zone, or empty.
    pub zone: String,
    /// Its Skein version.
    pub version: String,
    /// The config version that it runs.
    pub config_revision: u64,
    /// The utilization of its workers.
    pub load_percent: u32,
    /// Its traffic; `None` without a report.
    pub traffic: Option<Traffic>,
    /// Refused resources, failed listeners, store errors and warnings.
    pub problems: Vec<String>,
}
