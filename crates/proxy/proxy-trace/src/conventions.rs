//! The names, attributes and status of spans, by OpenTelemetry's semantic conventions for HTTP and
//! gRPC (<https://opentelemetry.io/docs/specs/semconv/>).
//!
//! Attributes that most spans have come first, which lets the OTLP encoder reuse their encoding.

mod grpc;
mod url;

use std::time::Instant;

use http::{Version, header};
use http_head::HeaderList;
use proxy_config::PathCondition;
use proxy_config::compiled::{ResourceName, Route, Tracing};

use crate::batch::{Batch, SpanHead, SpanKind, SpanWriter, Text};
use crate::context::SpanContext;
use crate::propagation::trace_state;

/// The attribute with the cluster's name.
pub(crate) const CLUSTER: &str = "skein.cluster";
/// Stands for a value that clients could vary without limit.
const OTHER: &str = "_OTHER";

/// A request and its outcome, on either side of the proxy.
#[derive(Debug, Clone, Copy)]
pub struct Exchange<'a> {
    /// The span's identity.
    pub context: SpanContext,
    /// When it started.
    pub started: Instant,
    /// When it ended.
    pub ended: Instant,
    /// The method; empty if the request could not be parsed.
    pub method: &'a str,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// The host, with its port if it has one.
    pub host: &'a str,
    /// The path.
    pub path: &'a str,
    /// The query, without `?`. Its values are not exported.
    pub query: &'a str,
    /// The headers that the client sent.
    pub headers: &'a HeaderList,
    /// Whether the request is a gRPC call.
    pub is_grpc: bool,
    /// The HTTP version; `None` without an HTTP connection.
    pub version: Option<Version>,
    /// The IP address or socket path of the other end of the connection.
    pub peer_address: &'a str,
    /// Its port; `None` for a Unix socket.
    pub peer_port: Option<u16>,
    /// The cluster, if one was chosen.
    pub cluster: Option<&'a ResourceName>,
    /// The status of the response, if there was one.
    pub status: Option<u16>,
    /// Its `grpc-status`, if it had one.
    pub grpc_status: Option<u16>,
    /// The response flag of the failure that prevented or interrupted the response.
    pub failure: Option<&'static str>,
    /// What went wrong, in words; may be empty.
    pub details: &'a str,
}

/// A request that the proxy received: a SERVER span.
#[derive(Debug, Clone, Copy)]
pub struct RequestSpan<'a> {
    /// The request and the response that the client got.
    pub exchange: Exchange<'a>,
    /// The client's address, behind any trusted proxies.
    pub client_address: &'a str,
    /// The listener's name.
    pub listener: &'a str,
    /// The route, if one matched.
    pub route: Option<&'a Route>,
    /// The path condition of that route.
    pub route_path: Option<&'a PathCondition>,
    /// The `x-request-id`.
    pub request_id: &'a str,
    /// The response flags.
    pub flags: &'a [&'static str],
    /// The filter that sent the response, if one did.
    pub filter: Option<FilterReply<'a>>,
    /// The size of the request body.
    pub bytes_received: u64,
    /// The size of the response body.
    pub bytes_sent: u64,
}

/// A filter that sent the response.
#[derive(Debug, Clone, Copy)]
pub struct FilterReply<'a> {
    /// The filter's name.
    pub name: &'a str,
    /// The rule or reason; may be empty.
    pub rule: &'a str,
}

/// An attempt at an endpoint: a CLIENT span.
#[derive(Debug, Clone, Copy)]
pub struct AttemptSpan<'a> {
    /// The request and the upstream's response.
    pub exchange: Exchange<'a>,
    /// The number of earlier attempts of the same request.
    pub resend_count: u32,
    /// Whether the request is a copy for a mirror.
    pub is_mirror: bool,
    /// Whether the proxy abandoned the attempt, through no fault of the upstream.
    pub is_cancelled: bool,
}

impl RequestSpan<'_> {
    pub(crate) fn record(&self, settings: &Tracing, batch: &mut Batch) {
        let exchange = &self.exchange;
        let route_path = self.route_path.filter(|path| **path != PathCondition::Any);
        batch.add(exchange.head(SpanKind::Server), |span| {
            span.text("url.scheme", exchange.scheme);
            span.text("url.path", exchange.path);
            span.text("client.address", self.client_address);
            span.text("skein.listener", self.listener);
            span.text("skein.request_id", self.request_id);
            span.number("http.request.body.size", self.bytes_received);
            span.number("http.response.body.size", self.bytes_sent);
            if let Some(route) = self.route {
                let host = &route.virtual_host;
                span.compose("skein.virtual_host", |text| text.push_name(host));
                span.number("skein.route", route.index);
            }
            exchange.describe(SpanKind::Server, route_path, span);
            if let Some(agent) = exchange.headers.get(header::USER_AGENT) {
                let agent = String::from_utf8_lossy(agent.as_bytes());
                span.text("user_agent.original", &agent);
            }
            if let Some(path) = route_path {
                span.compose("http.route", |text| write_route(path, text));
            }
            if let Some(name) = self.route.and_then(|route| route.name.as_deref()) {
                span.text("skein.route_name", name);
            }
            if !exchange.query.is_empty() {
                span.compose("url.query", |text| url::write_query(exchange.query, text));
            }
            if !self.flags.is_empty() {
                span.text("skein.response_flags", &self.flags.join(","));
            }
            if let Some(filter) = self.filter {
                span.text("skein.filter", filter.name);
                span.text("skein.filter_rule", filter.rule);
            }
            for (name, value) in &settings.attributes {
                span.custom(name, value);
            }
            for (name, header) in &settings.header_attributes {
                if let Some(value) = exchange.headers.get(header) {
                    span.custom(name, &String::from_utf8_lossy(value.as_bytes()));
                }
            }
        });
    }
}

impl AttemptSpan<'_> {
    pub(crate) fn record(&self, batch: &mut Batch) {
        let exchange = &self.exchange;
        batch.add(exchange.head(SpanKind::Client), |span| {
            span.compose("url.full", |text| {
                for part in [exchange.scheme, "://", exchange.host, exchange.path] {
                    text.push(part);
                }
                if !exchange.query.is_empty() {
                    text.push("?");
                    url::write_query(exchange.query, text);
                }
            });
            exchange.describe(SpanKind::Client, None, span);
            if self.resend_count > 0 {
                span.number("http.request.resend_count", self.resend_count);
            }
            if self.is_mirror {
                span.mark("skein.mirror");
            }
            if self.is_cancelled {
                span.mark("skein.cancelled");
            }
        });
    }
}

impl Exchange<'_> {
    fn head(&self, kind: SpanKind) -> SpanHead {
        SpanHead {
            context: self.context,
            kind,
            started: self.started,
            ended: self.ended,
        }
    }

    /// Writes what both kinds of span have.
    fn describe(&self, kind: SpanKind, route: Option<&PathCondition>, span: &mut SpanWriter<'_>) {
        let method = is_known_method(self.method).then_some(self.method);
        span.text("http.request.method", method.unwrap_or(OTHER));
        if let Some((address, port)) = url::server(self.host, self.scheme) {
            span.text("server.address", address);
            span.number("server.port", port);
        }
        span.text("network.peer.address", self.peer_address);
        if let Some(port) = self.peer_port {
            span.number("network.peer.port", port);
        }
        if let Some(version) = self.version {
            span.text("network.protocol.version", version_number(version));
        }
        if let Some(status) = self.status {
            span.number("http.response.status_code", status);
        }
        if let Some(cluster) = self.cluster {
            span.compose(CLUSTER, |text| text.push_name(cluster));
        }
        if method.is_none() {
            span.text("http.request.method_original", self.method);
        }
        if self.is_grpc {
            let is_forwarded = self.cluster.is_some();
            grpc::describe(self.path, self.grpc_status, is_forwarded, span);
        } else {
            span.set_name(|text| {
                text.push(method.unwrap_or("HTTP"));
                if let Some(path) = route {
                    text.push(" ");
                    write_route(path, text);
                }
            });
        }
        if let Some(state) = trace_state(self.headers) {
            span.set_trace_state(&state);
        }
        self.describe_error(kind, span);
    }

    fn describe_error(&self, kind: SpanKind, span: &mut SpanWriter<'_>) {
        // A server is not at fault for a bad request.
        let lowest_error = match kind {
            SpanKind::Server => 500,
            SpanKind::Client => 400,
        };
        let mut digits = itoa::Buffer::new();
        let grpc_status = self.grpc_status.filter(|_| self.is_grpc);
        let error_type = match (self.failure, grpc_status, self.status) {
            (Some(flag), ..) => flag,
            (_, Some(code), _) if grpc::is_error(code, kind) => grpc::status_name(code),
            (_, None, Some(status)) if status >= lowest_error => digits.format(status),
            _ => return,
        };
        span.text("error.type", error_type);
        span.set_error(self.details);
    }
}

fn is_known_method(method: &str) -> bool {
    matches!(
        method,
        "GET"
            | "POST"
            | "PUT"
            | "DELETE"
            | "HEAD"
            | "PATCH"
            | "OPTIONS"
            | "CONNECT"
            | "TRACE"
            | "QUERY"
    )
}

fn version_number(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "1.0",
        Version::HTTP_2 => "2",
        Version::HTTP_3 => "3",
        _ => "1.1",
    }
}

/// The route's path as configured, so that the number of span names is bounded by the config.
fn write_route(path: &PathCondition, text: &mut Text<'_>) {
    match path {
        PathCondition::Any => text.push("/*"),
        PathCondition::Prefix(prefix) => {
            text.push(prefix.trim_end_matches('/'));
            text.push("/*");
        }
        PathCondition::Exact(path) => text.push(path),
        PathCondition::Template(template) => text.push(template.as_str()),
        PathCondition::Regex(pattern) => text.push(pattern.as_str()),
    }
}

#[cfg(test)]
mod tests;
