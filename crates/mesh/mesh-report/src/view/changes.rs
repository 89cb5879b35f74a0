//! The views of the config and its changes. Private keys are redacted in all of them.
//!
//! | view | parameters |
//! |---|---|
//! | `config` | `version`, `kind`, `search`, `resource` (`Kind/namespace/name`), `limit` |
//! | `history` | `before` (a version), `limit` |
//! | `version` | `version` |
//! | `diff` | `from`, `to` (default: the newest) |
//! | `rollouts` | none |
//! | `impact` | `version` |

use serde::{Deserialize, Serialize};

use crate::view::common::Origin;

/// The resources of one version.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Config {
    /// Where the view comes from.
    pub origin: Origin,
    /// The version.
    pub version: u64,
    /// The resources that match, by kind and name.
    pub resources: Vec<ResourceRow>,
    /// The number of rows over the limit.
    pub omitted: usize,
    /// The text of the resource that the `resource` parameter names.
    pub document: Option<String>,
}

/// One resource.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ResourceRow {
    /// `Kind/namespace/name`.
    pub id: String,
    /// Its kind.
    pub kind: String,
    /// `name`, or `namespace/name` outside of `default`.
    pub name: String,
    /// Its owner label.
    pub owner: Option<String>,
    /// The nodes that could not apply it.
    pub refused_by: Vec<Refusal>,
}

/// One node's reason for not applying a resource.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Refusal {
    /// The node.
    pub node: String,
    /// The error and its remedy.
    pub error: String,
}

/// A page of versions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct History {
    /// Where the view comes from.
    pub origin: Origin,
    /// The newest version.
    pub current: u64,
    /// The versions, newest first.
    pub versions: Vec<VersionSummary>,
    /// Whether older versions are kept.
    pub has_more: bool,
}

/// One version, without its diff.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct VersionSummary {
    /// Its number.
    pub version: u64,
    /// When it was committed.
    pub time_ms: u64,
    /// Who made it.
    pub author: String,
    /// Whether the author was authenticated.
    pub is_author_verified: bool,
    /// The author's message, or empty.
    pub message: String,
    /// How it was made, such as `rollback to 7`; empty for a plain change.
    pub note: String,
    /// For a rollback or a revert, the version that it restored, or 0 if that is unknown. Only the
    /// doctor's checks read it, on the server that has the history.
    #[serde(skip)]
    pub restored: Option<u64>,
    /// The first of the resources that it changed.
    pub changes: Vec<ResourceChange>,
    /// The number of resources that it changed.
    pub change_count: usize,
}

/// A resource that differs between two versions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ResourceChange {
    /// `Kind/namespace/name`.
    pub resource: String,
    /// `created`, `changed` or `deleted`.
    pub action: String,
    /// A unified diff without file headers. Only the `version` and `diff` views have it, and only
    /// up to a total size.
    pub diff: Option<String>,
}

/// One version, with the diffs in its summary.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Version {
    /// Where the view comes from.
    pub origin: Origin,
    /// The version.
    pub summary: VersionSummary,
    /// The version before it.
    pub previous: Option<u64>,
    /// Its roll-out, or the one that it reverted.
    pub rollout: Option<RolloutView>,
}

/// The difference between two versions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Diff {
    /// Where the view comes from.
    pub origin: Origin,
    /// The old side.
    pub from: u64,
    /// The new side.
    pub to: u64,
    /// The resources that differ.
    pub changes: Vec<ResourceChange>,
    /// The number of resources over the limit.
    pub omitted: usize,
}

/// The roll-outs that are kept.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Rollouts {
    /// Where the view comes from.
    pub origin: Origin,
    /// The active one.
    pub current: Option<RolloutView>,
    /// The others, newest first.
    pub finished: Vec<RolloutView>,
}

/// One roll-out, or one change that needs confirmation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Rollout"))]
#[serde(default)]
pub struct RolloutView {
    /// The version that it sends out.
    pub version: u64,
    /// The version that the waiting nodes run.
    pub previous_version: u64,
    /// Who started it.
    pub author: String,
    /// The author's message, or empty.
    pub message: String,
    /// `running`, `paused`, `confirming`, `completed`, `reverted` or `aborted`.
    pub state: String,
    /// What it waits for, or why it ended.
    pub reason: String,
    /// When it started.
    pub started_ms: u64,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// When it reverts unless it is confirmed.
    pub confirm_by_ms: Option<u64>,
    /// The version that undid it.
    pub reverted_by: Option<u64>,
    /// When the watch for late harm ends, while it runs.
    pub watched_until_ms: Option<u64>,
    /// What got worse after the last stage, if the change was kept.
    pub late_harm: Option<String>,
    /// The changed fields that neither traffic nor a check has exercised.
    pub not_judged: Vec<String>,
    /// Its stages, in order.
    pub stages: Vec<StageView>,
    /// The commands of operators, oldest first.
    pub actions: Vec<RolloutAction>,
}

/// A command that an operator gave to a roll-out.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RolloutAction {
    /// When it was given.
    pub time_ms: u64,
    /// The operator.
    pub author: String,
    /// Such as `pause` or `promote --all-now`.
    pub command: String,
}

/// One stage of a roll-out.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Stage"))]
#[serde(default)]
pub struct StageView {
    /// Its name.
    pub name: String,
    /// `pending`, `running`, `passed`, `promoted` (by an operator), `failed`, `stopped` (before a
    /// verdict) or `skipped`.
    pub state: String,
    /// The nodes that it adds.
    pub nodes: Vec<String>,
    /// How much of the bake time has passed.
    pub progress_percent: u8,
    /// The traffic of the nodes that run the new version.
    pub changed: Option<StageFigures>,
    /// The traffic that it is compared with.
    pub baseline: Option<StageFigures>,
    /// Where `baseline` is from: `unchanged_nodes`, `before` (the change) or `none`.
    pub compared_with: String,
    /// How it was judged, once it has passed; otherwise empty.
    pub evidence: String,
    /// Something that did not fail the stage, but that an operator should know; may be empty.
    pub note: String,
}

/// The traffic that a stage is judged by.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct StageFigures {
    /// All requests.
    pub requests: u64,
    /// 5xx responses, gRPC errors and failed connections.
    pub errors: u64,
    /// 4xx responses and other client errors.
    pub client_errors: u64,
    /// An upper bound of the 90th percentile of the latency.
    pub latency_ms: Option<f64>,
}
