//! The `top` view: where the traffic goes.
//!
//! Parameters: `by` (`node`, `listener`, `host`, `route`, `cluster` or `endpoint`; default
//! `route`), `sort` (`requests`, `errors` or `latency`), `search`, `node` (only that node's
//! traffic) and `limit`.

use serde::{Deserialize, Serialize};

use crate::view::common::{Health, Origin, Traffic};

/// The traffic of one kind of object.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Top {
    /// Where the view comes from.
    pub origin: Origin,
    /// The kind of the rows.
    pub by: String,
    /// The traffic of all listeners. For the whole mesh, a call between services counts once.
    pub total: Traffic,
    /// The objects that have traffic, in descending order.
    pub rows: Vec<TopRow>,
    /// The number of rows over the limit.
    pub omitted: usize,
}

/// The traffic of one object.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TopRow {
    /// Its name.
    pub name: String,
    /// What a route matches; otherwise empty.
    pub detail: String,
    /// The id of its node in the graph.
    pub graph_node: Option<String>,
    /// Its health, by its errors.
    pub health: Health,
    /// Its traffic.
    pub traffic: Traffic,
}
