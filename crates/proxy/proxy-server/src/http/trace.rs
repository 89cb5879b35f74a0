//! The span of a request. Those of its attempts are in `forward::span`.

use http_head::Token;
use proxy_config::compiled::{Telemetry, Tracing};
use proxy_config::{RouteMatch, first_scheme};
use proxy_trace::{Exchange, FilterReply, RequestSpan, Trace};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::request::connection::ConnectionInfo;
use super::request::context::{IncomingRequest, RequestContext};
use super::request::forwarded::X_FORWARDED_PROTO;
use super::request::record::RequestRecord;
use super::request::trusted_headers::joined_values;
use crate::context::{Routing, Worker};
use crate::protocol::grpc;
use crate::protocol::message::RequestHead;
use crate::stats::flags::ResponseFlag;

/// Starts the request's span if tracing is enabled.
#[inline]
pub(super) fn start(
    worker: &Worker,
    routing: &Routing,
    head: &RequestHead,
    record: &mut RequestRecord<'_>,
) -> Option<Trace> {
    let settings = routing.config.defaults.tracing.as_ref()?;
    let trace = Trace::start(&head.headers, settings, &mut *worker.rng());
    record.span = Some(trace.span);
    Some(trace)
}

/// Replaces the span, which nothing has used yet, if a virtual host or route has its own sampling.
#[inline]
pub(super) fn resample(
    request: &IncomingRequest<'_, '_>,
    telemetry: &Telemetry,
    record: &mut RequestRecord<'_>,
) -> Option<Trace> {
    let sampling = telemetry.sampling?;
    let settings = request.routing.config.defaults.tracing.as_ref()?;
    let rng = &mut *request.connection.worker.rng();
    let trace = Trace::start_with(&request.head.headers, settings, sampling, rng);
    record.span = Some(trace.span);
    Some(trace)
}

/// Makes the span the parent of everything that is done for a routed request.
pub(super) fn attach<'l>(
    trace: Trace,
    matched: RouteMatch<'l>,
    context: &mut RequestContext<'_>,
    record: &mut RequestRecord<'l>,
) {
    let route = matched.virtual_host.routes().nth(matched.route.index);
    record.route_path = route.map(|(conditions, _)| &conditions.path);
    context.trace = Some(trace);
    // Configured filters may pass the headers on. Without any, the head need not be copied.
    if context.filter_data.is_some() {
        trace.inject(context.head.headers_mut());
    }
}

/// Records the span of a finished request, if it is sampled.
#[inline]
pub(super) fn finish(
    connection: &ConnectionInfo,
    routing: &Routing,
    head: &RequestHead,
    record: &RequestRecord<'_>,
    ended: Instant,
) {
    if let Some(settings) = &routing.config.defaults.tracing {
        let finished = FinishedRequest {
            connection,
            head,
            record,
            ended,
        };
        finished.record_span(settings);
    }
}

struct FinishedRequest<'a> {
    connection: &'a ConnectionInfo,
    head: &'a RequestHead,
    record: &'a RequestRecord<'a>,
    ended: Instant,
}

impl FinishedRequest<'_> {
    fn record_span(&self, settings: &Tracing) {
        let (connection, record) = (self.connection, self.record);
        let Some(exchange) = self.exchange() else {
            return;
        };
        let filters = record.filters.as_ref().map(|log| log.borrow());
        let reply = filters.as_ref().and_then(|log| log.reply.as_ref());
        let flags: SmallVec<_, 4> = record.flags().map(ResponseFlag::code).collect();
        let span = RequestSpan {
            exchange,
            client_address: &connection.client_ip(self.head).to_string(),
            listener: &connection.listener.active().label,
            route: record.route.map(|route| &**route),
            route_path: record.route_path,
            request_id: &record.request_id,
            flags: &flags,
            filter: reply.map(|verdict| FilterReply {
                name: &verdict.filter.name,
                rule: &verdict.rule,
            }),
            bytes_received: record.bytes_received,
            bytes_sent: record.bytes_sent,
        };
        connection.worker.spans.record_request(&span, settings);
    }

    /// `None` unless the request is sampled.
    fn exchange(&self) -> Option<Exchange<'_>> {
        let (connection, head, record) = (self.connection, self.head, self.record);
        let context = record.span.filter(|span| span.is_sampled)?;
        let (authority, rest) = split_authority(head.target());
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let host = || head.headers.get(Token::Host)?.to_str().ok();
        // A head that could not be parsed has no target, and a stale or default method.
        let is_parsed = !(head.target.is_empty() && head.headers.is_empty());
        Some(Exchange {
            context,
            started: record.started.into_std(),
            ended: self.ended.into_std(),
            method: if is_parsed { head.method.as_str() } else { "" },
            scheme: self.scheme(),
            host: authority.or_else(host).unwrap_or_default(),
            path,
            query,
            headers: &head.headers,
            is_grpc: grpc::is_call(head),
            version: is_parsed.then_some(head.version),
            peer_address: &connection.peer_ip,
            peer_port: Some(connection.addresses.client.port()),
            cluster: record.upstream.as_ref().map(|it| &it.cluster.name),
            status: (record.status != 0).then_some(record.status),
            grpc_status: record.grpc_status,
            failure: self.failure().map(ResponseFlag::code),
            details: &record.details,
        })
    }

    /// Why the client got no complete response. Leaving a response that has started is no failure:
    /// that is how clients end a stream.
    fn failure(&self) -> Option<ResponseFlag> {
        let flag = self.record.flag?;
        let has_left = matches!(
            flag,
            ResponseFlag::DownstreamTermination | ResponseFlag::DownstreamReset
        );
        (self.record.status == 0 || (self.record.is_truncated && !has_left)).then_some(flag)
    }

    fn scheme(&self) -> &'static str {
        let forwarded = || joined_values(&self.head.headers, X_FORWARDED_PROTO);
        match self.head.origin.client.and_then(|_| forwarded()) {
            Some(schemes) => first_scheme(&schemes),
            None => self.connection.scheme(),
        }
    }
}

/// Splits a request target into its authority, if it is absolute, and its path and query. The
/// target may be invalid, so this never leaves user information in the path.
fn split_authority(target: &str) -> (Option<&str>, &str) {
    if target.starts_with('/') || target == "*" {
        return (None, target);
    }
    let Some((_, rest)) = target.split_once("://") else {
        return (None, "");
    };
    let (authority, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    (Some(authority), rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_of_a_target_never_has_its_authority() {
        for (target, expected) in [
            ("/a?b=http://c/d", (None, "/a?b=http://c/d")),
            (
                "http://user:pw@a.test/b?c",
                (Some("user:pw@a.test"), "/b?c"),
            ),
            ("http://a.test?c", (Some("a.test"), "?c")),
            ("user:pw@a.test:443", (None, "")),
            ("*", (None, "*")),
        ] {
            assert_eq!(split_authority(target), expected);
        }
    }
}
