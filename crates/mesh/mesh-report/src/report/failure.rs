//! A failed request or connection, and the query that selects some.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::counters::{FlowKey, SERVICE_PORT};
use crate::cause::Cause;
use crate::search::Search;

/// A failed request, connection or handshake. It holds no query string, credentials or body.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// When it ended, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// How long it took, in microseconds.
    pub duration_micros: u64,
    /// Its listener, virtual host, route and cluster.
    pub flow: FlowKey,
    /// The endpoint that responded or was tried last.
    pub endpoint: Option<String>,
    /// The name of that endpoint, if it is an instance of a Service and this is the caller's node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// Why the last attempt got no response, which 0.6 does not report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// The client's IP address, after skipping trusted proxies.
    pub client: String,
    /// The calling service, or `edge`, if this was a call to a service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller: Option<String>,
    /// As in access logs, such as `HTTP/1.1` or `TCP`.
    pub protocol: String,
    /// The request's `x-request-id`. Empty for a connection, like the method and the path.
    pub request_id: String,
    /// The request's method.
    pub method: String,
    /// The request's host, or the server name of a passthrough connection or a failed handshake.
    pub authority: String,
    /// The request's path, without its query.
    pub path: String,
    /// The response's status, or 0 if there was none.
    pub status: u16,
    /// The status of a gRPC call.
    pub grpc_status: Option<u16>,
    /// The codes of the response flags, such as `UF`.
    pub flags: Vec<String>,
    /// What went wrong, in words. Empty if the upstream itself sent the error.
    pub details: String,
    /// The resource whose filter sent the response, or empty if none did. Only a 0.6 node reports
    /// it, and only for a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter_resource: Option<String>,
    /// The number of attempts at an upstream.
    pub attempts: u32,
    /// The trace's id in hexadecimal, if tracing is enabled.
    pub trace_id: Option<String>,
    /// Whether it counted as a client error rather than an error.
    pub is_client_error: bool,
}

/// Selects failures.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailureQuery {
    /// Only those whose request id starts with this, or whose trace id is this.
    pub request_id: Option<String>,
    /// Only those of this cluster (`namespace/name`). A Service's includes its named ports.
    pub cluster: Option<String>,
    /// Only those of this virtual host.
    pub host: Option<String>,
    /// Only those with one of these statuses.
    pub statuses: Option<RangeInclusive<u16>>,
    /// Only those with this text in any field.
    pub search: Search,
    /// Whether to include client errors.
    pub client_errors: bool,
    /// The maximum number, and that of second hops besides; the newest are kept.
    pub limit: usize,
}

impl Default for FailureQuery {
    fn default() -> Self {
        Self {
            request_id: None,
            cluster: None,
            host: None,
            statuses: None,
            search: Search::default(),
            client_errors: true,
            limit: 100,
        }
    }
}

impl FailureQuery {
    /// Whether `failure` meets every condition.
    pub fn matches(&self, failure: &Failure) -> bool {
        let has_id = |id: &String| {
            failure.request_id.starts_with(id) || failure.trace_id.as_ref() == Some(id)
        };
        let has_cluster = |wanted: &String| {
            let cluster = failure.cluster().unwrap_or_default();
            cluster.strip_prefix(wanted.as_str()).is_some_and(|rest| {
                rest.is_empty() || (rest.starts_with(':') && wanted.contains("/service:"))
            })
        };
        let host = &failure.flow.host;
        (self.client_errors || !failure.is_client_error)
            && self.request_id.as_ref().is_none_or(has_id)
            && self.cluster.as_ref().is_none_or(has_cluster)
            && (self.host.is_none() || self.host.as_deref() == host.as_deref())
            && (self.statuses.as_ref()).is_none_or(|it| it.contains(&failure.status))
            && (self.search.is_empty() || failure.contains(&self.search))
    }
}

impl Failure {
    /// Whether the node of an instance recorded it, for a call that another hop had forwarded.
    pub fn is_second_hop(&self) -> bool {
        *self.flow.listener == *SERVICE_PORT
    }

    /// Its cluster. The second hop of a call is listed under the cluster that its caller used.
    pub(crate) fn cluster(&self) -> Option<Cow<'_, str>> {
        let cluster = self.flow.cluster.as_deref()?;
        Some(if self.is_second_hop() {
            cluster.replacen("/local:", "/service:", 1).into()
        } else {
            cluster.into()
        })
    }

    /// [`Self::filter_resource`], which is also empty without a virtual host: only the filters of
    /// the listener, to which such a failure belongs, can have run.
    pub(crate) fn known_filter_resource(&self) -> Option<&str> {
        (self.filter_resource.as_deref()).or_else(|| self.flow.host.is_none().then_some(""))
    }

    fn contains(&self, search: &Search) -> bool {
        let (flow, status) = (&self.flow, self.status.to_string());
        let (cluster, cause) = (self.cluster(), self.cause.map(|it| it.to_string()));
        let own = [
            &self.request_id,
            &self.client,
            &self.method,
            &self.authority,
            &self.path,
            &self.details,
            &status,
        ];
        let mut own = (own.into_iter().chain(&self.flags))
            .chain(&self.caller)
            .chain(&self.endpoint)
            .chain(&self.instance)
            .chain(&cause)
            .chain(&self.trace_id);
        let mut names = flow.host.iter().chain(&flow.route);
        own.any(|text| search.matches(text))
            || names.any(|name| search.matches(name))
            || cluster.is_some_and(|name| search.matches(&name))
            || search.matches(&flow.listener)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_for_a_service_includes_its_named_ports() {
        let query = FailureQuery {
            cluster: Some("default/service:api".to_owned()),
            ..FailureQuery::default()
        };
        let matches = |name: &str| {
            let mut failure = Failure::default();
            failure.flow.cluster = Some(format!("default/{name}").into());
            query.matches(&failure)
        };
        assert!(matches("service:api") && matches("service:api:grpc"));
        assert!(!matches("service:api2") && !matches("api"));
    }

    #[test]
    fn a_query_filters_by_status_and_text() {
        let failure = Failure {
            status: 503,
            path: "/cart".to_owned(),
            ..Failure::default()
        };
        let matches = |statuses: RangeInclusive<u16>, text: &str| {
            let query = FailureQuery {
                statuses: Some(statuses),
                search: Search::new(text),
                ..FailureQuery::default()
            };
            query.matches(&failure)
        };
        assert!(matches(500..=599, "") && matches(503..=503, "CART"));
        assert!(!matches(404..=404, "") && !matches(500..=599, "shop"));
    }
}
