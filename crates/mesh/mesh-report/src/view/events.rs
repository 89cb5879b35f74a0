//! The `events` view: one timeline for the mesh.
//!
//! Parameters: `kind`, `node`, `since_ms`, `search` and `limit`.

use serde::{Deserialize, Serialize};

use crate::problem::Severity;
use crate::view::common::Origin;

/// The events that match a query.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Events {
    /// Where the view comes from.
    pub origin: Origin,
    /// The events, newest first.
    pub events: Vec<EventRow>,
    /// The number of older events over the limit.
    pub omitted: usize,
}

/// One event.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct EventRow {
    /// The same in every query, so that a follower can skip what it has seen.
    pub id: String,
    /// When it happened.
    pub time_ms: u64,
    /// `election`, `node`, `config`, `rollout`, `deploy`, `endpoint`, `certificate`, `store` or
    /// `problem`.
    pub kind: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The node, endpoint, host or version that it concerns.
    pub subject: String,
    /// What happened.
    pub message: String,
    /// The nodes that reported it.
    pub nodes: Vec<String>,
    /// The config version that it concerns.
    pub version: Option<u64>,
    /// The code of the problem that began, or that ended if the severity is `info`.
    pub code: Option<String>,
}
