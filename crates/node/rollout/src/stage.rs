//! One stage of a roll-out, with the figures that operators see.

use std::collections::BTreeSet;
use std::fmt;

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::text::percent;
use crate::traffic::Counts;

/// A planned, running or finished stage.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stage {
    /// Such as `one node`, `zone b` or `all nodes`.
    pub name: String,
    /// The nodes that it adds. Until the stage starts, this is a forecast.
    pub nodes: Vec<NodeName>,
    /// Whether it also includes every node that is not listed, such as one that joins later.
    pub is_all: bool,
    /// Its progress or result.
    pub state: StageState,
    /// When it started, in Unix time.
    pub started_at_ms: Option<u64>,
    /// How long it must be watched.
    pub bake_ms: u64,
    /// How much of that time has passed.
    pub baked_ms: u64,
    /// How many of `nodes` have applied the change.
    pub applied: usize,
    /// The traffic of all nodes that run the change.
    pub figures: Figures,
    /// The traffic that it is compared with.
    pub reference: Figures,
    /// The origin of `reference`.
    pub compared_with: Reference,
    /// Something that did not fail the stage, but that an operator should know.
    pub note: String,
    /// How it was judged, if it has passed.
    pub evidence: String,
    /// Whether some part of the change meets its first node here.
    pub(crate) is_trial: bool,
    /// The services whose new Settings meet their first instance here.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) tries: BTreeSet<String>,
    /// An unchanged node that had traffic to a part of the change that was idle here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) busier_node: Option<NodeName>,
    /// The position of its rule in the policy.
    pub(crate) rule: usize,
    /// When its nodes had applied the change, in the roll-out's own time.
    pub(crate) baking_since_ms: Option<u64>,
}

/// The progress or result of a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StageState {
    /// Its nodes still run the previous version.
    #[default]
    Pending,
    /// It is being judged.
    Running,
    /// It was judged healthy.
    Passed,
    /// An operator let it pass.
    Promoted,
    /// It was judged unhealthy.
    Failed,
    /// The roll-out ended before a verdict.
    Stopped,
}

impl StageState {
    /// The name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Passed => "passed",
            Self::Promoted => "promoted",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
        }
    }
}

/// What a stage is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reference {
    /// No traffic has been seen under the previous version.
    #[default]
    None,
    /// The nodes that still run the previous version.
    UnchangedNodes,
    /// The stage's own nodes before the change.
    Before,
}

impl Reference {
    /// The name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::UnchangedNodes => "unchanged_nodes",
            Self::Before => "before",
        }
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "with no traffic to compare",
            Self::UnchangedNodes => "on the unchanged nodes",
            Self::Before => "before the change",
        })
    }
}

/// A summary of traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Figures {
    /// Finished requests and TCP connections.
    pub requests: u64,
    /// 5xx responses, gRPC errors and failed TCP connections.
    pub errors: u64,
    /// 4xx responses.
    pub client_errors: u64,
    /// An upper bound of the 90th percentile of latency, capped at 10 s.
    pub p90_ms: Option<u64>,
}

impl From<Counts> for Figures {
    fn from(counts: Counts) -> Self {
        Self {
            requests: counts.requests,
            errors: counts.errors,
            client_errors: counts.client_errors.saturating_sub(counts.abandoned),
            p90_ms: counts.latency.p90_ms(),
        }
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.requests {
            0 => return f.write_str("no requests"),
            1 => f.write_str("1 request")?,
            requests => write!(f, "{requests} requests")?,
        }
        let share = |count: u64| percent(count as f64 / self.requests as f64);
        let (errors, client_errors) = (share(self.errors), share(self.client_errors));
        write!(f, ", {errors} errors, {client_errors} 4xx")?;
        self.p90_ms.map_or(Ok(()), |ms| write!(f, ", p90 {ms}ms"))
    }
}
