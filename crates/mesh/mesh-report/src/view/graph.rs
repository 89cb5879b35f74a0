//! The `graph` view: the flow of traffic, with a position for each node.
//!
//! Parameters: `search` (text in a name), `focus` (a node's id: only the paths through it), `show`
//! (`all`, `active` or `problems`), `node` (only that Skein node's traffic) and `limit` (nodes per
//! layer).

use serde::{Deserialize, Serialize};

use crate::view::common::{EndpointCounts, Health, Origin, Traffic};

/// A layered graph that flows from left to right. Lengths are CSS pixels.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Graph"))]
#[serde(default)]
pub struct TrafficGraph {
    /// Where the view comes from.
    pub origin: Origin,
    /// The width of the drawing.
    pub width: u32,
    /// The height of the drawing.
    pub height: u32,
    /// The columns that have nodes, from left to right.
    pub layers: Vec<GraphLayer>,
    /// The nodes, by layer and from top to bottom.
    pub nodes: Vec<GraphNode>,
    /// The edges between those nodes.
    pub edges: Vec<GraphEdge>,
}

/// A column of the graph.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct GraphLayer {
    /// The kind of its nodes.
    pub kind: Layer,
    /// Its left edge.
    pub x: u32,
    /// The number of nodes in the drawing.
    pub shown: usize,
    /// The number of nodes that match the query but are over the limit.
    pub omitted: usize,
}

/// The kind of a graph node, in the order that a request passes them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Layer {
    /// A bound address.
    #[default]
    Listener,
    /// A group of domains.
    VirtualHost,
    /// A route of a virtual host or a TLS passthrough listener.
    Route,
    /// A group of endpoints.
    Cluster,
    /// An upstream address.
    Endpoint,
}

/// A box in the graph.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct GraphNode {
    /// Unique and stable, and the same as in `skein graph`: `cluster:default/web`.
    pub id: String,
    /// Its layer.
    pub kind: Layer,
    /// Its name; for a route, what it matches.
    pub label: String,
    /// A second line: a listener's protocol and address, a host's domains, a local reply.
    pub detail: String,
    /// The resource that defines it, as `Kind/namespace/name`.
    pub resource: Option<String>,
    /// The filters that it defines.
    pub filters: Vec<String>,
    /// Its left edge.
    pub x: u32,
    /// Its top edge.
    pub y: u32,
    /// Its width.
    pub width: u32,
    /// Its height.
    pub height: u32,
    /// Its health.
    pub health: Health,
    /// Why it is degraded or failing.
    pub reason: Option<String>,
    /// Its traffic.
    pub traffic: Traffic,
    /// A cluster's endpoints.
    pub endpoints: Option<EndpointCounts>,
    /// Whether it is the focus or matches the search.
    pub is_match: bool,
}

/// A line from the right side of one box to the left side of another.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct GraphEdge {
    /// The id of the source.
    pub from: String,
    /// The id of the target.
    pub to: String,
    /// A weight such as `90/100`, `mirror 10 %` or `called by FILTER`; may be empty.
    pub label: String,
    /// Its health.
    pub health: Health,
    /// Its traffic; `None` where that is not measured.
    pub traffic: Option<Traffic>,
    /// The `[x, y]` points to pass through, with a horizontal tangent at each.
    pub points: Vec<[u32; 2]>,
}
