//! The `errors` view: recent failed requests of all nodes.
//!
//! Parameters: `request_id`, `node`, `cluster`, `status` (`503` or `5xx`), `search` (text in any
//! field) and `limit`.

use serde::{Deserialize, Serialize};

use crate::view::common::Origin;

/// The failed requests that match a query.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Errors {
    /// Where the view comes from.
    pub origin: Origin,
    /// The requests, newest first.
    pub requests: Vec<ErrorRow>,
    /// The number of rows over the limit.
    pub omitted: usize,
}

/// One failed request or connection. Text that does not apply is empty.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorRow {
    /// The node that handled it.
    pub node: String,
    /// When it ended.
    pub time_ms: u64,
    /// Its request id.
    pub request_id: String,
    /// The client's address.
    pub client: String,
    /// The method.
    pub method: String,
    /// The host.
    pub host: String,
    /// The path, without the values of its query.
    pub path: String,
    /// The response's status; 0 if there was none.
    pub status: u16,
    /// Why it failed.
    pub reason: String,
    /// How long it took.
    pub duration_ms: f64,
    /// The listener.
    pub listener: String,
    /// The virtual host.
    pub virtual_host: String,
    /// The route.
    pub route: String,
    /// The cluster.
    pub cluster: String,
    /// The endpoint of the last attempt.
    pub endpoint: String,
}
