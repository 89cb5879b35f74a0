//! The `errors` view: recent failed requests of all nodes.
//!
//! Parameters: `request_id` (its start, or a trace id), `node`, `cluster`, `host` (a virtual host),
//! `status` (`503`, `5xx`, or `errors` for all but client errors), `search` (text in any field) and
//! `limit`.

use serde::{Deserialize, Serialize};

use crate::view::common::Origin;

/// The failed requests that match a query.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ErrorRow {
    /// The node that handled it.
    pub node: String,
    /// When it ended.
    pub time_ms: u64,
    /// Its request id.
    pub request_id: String,
    /// Its trace id, if tracing is enabled.
    pub trace_id: Option<String>,
    /// The client's address.
    pub client: String,
    /// The calling service, or `edge`, if this was a call to a service.
    pub caller: String,
    /// As in access logs, such as `HTTP/1.1` or `TCP`.
    pub protocol: String,
    /// The method.
    pub method: String,
    /// The host, or the server name of a TLS connection.
    pub host: String,
    /// The path, without its query.
    pub path: String,
    /// The response's status; 0 if there was none.
    pub status: u16,
    /// The status of a gRPC call.
    pub grpc_status: Option<u16>,
    /// Whether it counts as a client error.
    pub is_client_error: bool,
    /// The codes of the response flags, such as `UF`.
    pub flags: Vec<String>,
    /// Why it failed; empty if the upstream itself sent the error.
    pub reason: String,
    /// Why the last attempt got no response, in the words of the `endpoints` view.
    pub cause: String,
    /// The number of attempts at an upstream.
    pub attempts: u32,
    /// How long it took.
    pub duration_ms: f64,
    /// The listener.
    pub listener: String,
    /// The virtual host.
    pub virtual_host: String,
    /// The route's name, or else its index.
    pub route: String,
    /// The cluster, as `namespace/name`.
    pub cluster: String,
    /// The endpoint of the last attempt.
    pub endpoint: String,
    /// The name of that endpoint, if it is an instance of a Service.
    pub instance: String,
}
