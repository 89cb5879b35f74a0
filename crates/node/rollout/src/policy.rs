//! The settings of a roll-out. The record keeps a copy, so they cannot change while it runs.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::observation::Node;

/// How changes are staged and judged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// Whether a change is staged even if its writer does not ask for that.
    pub stage_by_default: bool,
    /// The stages before the last one, which is always all nodes.
    pub stages: Vec<StageRule>,
    /// How long a stage is watched after its nodes have applied the change.
    pub bake_ms: u64,
    /// The requests that a stage must serve before it can pass.
    pub min_requests: u64,
    /// Whether a stage with fewer passes by its nodes' own checks. Not so in a record of 0.2.
    #[serde(default)]
    pub passes_idle: bool,
    /// How long after its bake time a stage waits for enough evidence.
    pub traffic_timeout_ms: u64,
    /// What follows that timeout.
    pub on_low_traffic: LowTraffic,
    /// Whether the first stage waits for an operator if a changed field is not judged.
    pub confirm_not_judged: bool,
    /// How long the change is watched after it has completed.
    pub watch_ms: u64,
    /// How much worse than its reference a stage may be.
    pub thresholds: Thresholds,
}

impl Default for Policy {
    fn default() -> Self {
        let rule = |size| StageRule {
            size,
            bake_ms: None,
        };
        Self {
            stage_by_default: false,
            stages: vec![rule(StageSize::Count(1)), rule(StageSize::Zones(1))],
            bake_ms: 10_000,
            min_requests: 20,
            passes_idle: true,
            traffic_timeout_ms: 30_000,
            on_low_traffic: LowTraffic::Pause,
            confirm_not_judged: false,
            watch_ms: 600_000,
            thresholds: Thresholds::default(),
        }
    }
}

/// One stage of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageRule {
    /// The nodes that run the change in this stage.
    pub size: StageSize,
    /// Overrides the policy's bake time.
    pub bake_ms: Option<u64>,
}

/// The extent of a stage. Numbers include the nodes of earlier stages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StageSize {
    /// This many nodes.
    Count(u32),
    /// This share of the nodes in millionths, rounded up.
    Share(u32),
    /// All nodes of this many zones.
    Zones(u32),
    /// The selected nodes.
    Nodes(Selector),
}

/// A set of nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selector {
    /// The nodes with these names.
    Names(BTreeSet<NodeName>),
    /// The nodes with all these labels.
    Labels(BTreeMap<String, String>),
}

impl Selector {
    /// Whether the node is in the set.
    pub fn selects(&self, node: &Node) -> bool {
        match self {
            Self::Names(names) => names.contains(&node.name),
            Self::Labels(labels) => labels
                .iter()
                .all(|(key, value)| node.labels.get(key) == Some(value)),
        }
    }
}

/// What happens to a stage that cannot be judged in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LowTraffic {
    /// It waits for an operator.
    Pause,
    /// The change is reverted.
    Revert,
}

/// How much worse than its reference a stage may be. Shares are in millionths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Thresholds {
    /// The rise in the share of failed requests.
    pub errors: u32,
    /// The rise in the share of 4xx responses, and of other outcomes that clients may cause.
    pub client_errors: u32,
    /// The rise in the share of slow requests.
    pub slow_requests: u32,
    /// A request that takes no longer than this is never slow.
    pub latency_floor_ms: u64,
    /// The rise in the share of a cluster's endpoints that are unhealthy.
    pub unhealthy_endpoints: u32,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            errors: 20_000,
            client_errors: 100_000,
            slow_requests: 200_000,
            latency_floor_ms: 100,
            unhealthy_endpoints: 250_000,
        }
    }
}

/// Converts millionths to a fraction of one.
pub(crate) fn fraction(millionths: u32) -> f64 {
    f64::from(millionths) / 1e6
}
