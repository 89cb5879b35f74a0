//! What is recorded about one request for the access log and the metrics.

use std::borrow::Cow;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http_head::HeaderList;
use mesh_report::cause::Cause;
use proxy_config::PathCondition;
use proxy_config::access_log::LogSelection;
use proxy_config::compiled::{Action, Route};
use proxy_filters::FilterLog;
use proxy_trace::SpanContext;
use tokio::time::Instant;

use super::connection::ConnectionInfo;
use super::deadlines::Timeout;
use super::hops;
use crate::cluster::{Endpoint, Upstream};
use crate::context::Worker;
use crate::http::reply::{LocalReply, ReplyReason};
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::message::RequestHead;
use crate::stats::access_log::entry::{Entry, HttpEntry, ResponseInfo, Transferred};
use crate::stats::counters::ListenerCounters;
use crate::stats::flags::ResponseFlag;
use crate::stats::flows::FlowCounters;

/// The record of one request. It is filled in as the request proceeds.
#[derive(Debug)]
pub(crate) struct RequestRecord<'a> {
    pub(crate) started: Instant,
    /// When the relayed response ended.
    pub(crate) ended: Option<Instant>,
    /// 0 until a response has started.
    pub(crate) status: u16,
    /// The status of the relayed response before the filters, or 0.
    pub(crate) upstream_status: u16,
    pub(crate) grpc_status: Option<u16>,
    pub(crate) flag: Option<ResponseFlag>,
    /// Why a failed attempt was not retried although the policy asked for it.
    pub(crate) retry_denied: Option<ResponseFlag>,
    /// What went wrong, in words.
    pub(crate) details: Cow<'static, str>,
    pub(crate) bytes_received: u64,
    pub(crate) bytes_sent: u64,
    /// What the response announced about the client's connection.
    pub(crate) connection: ConnectionOption,
    /// The response started but did not complete.
    pub(crate) is_truncated: bool,
    /// The request has become a tunnel.
    pub(crate) has_tunnel: bool,
    /// The request is a service call that the instance's node denied.
    pub(crate) is_denied_remotely: bool,
    /// The counters of the request's flow, once it is being forwarded.
    pub(crate) flow: Option<Rc<FlowCounters>>,
    pub(crate) route: Option<&'a Arc<Route>>,
    /// The `access_log` of the virtual host, if none of its routes matches.
    pub(crate) unrouted_log: Option<&'a LogSelection>,
    /// The path condition of the route, if the request is traced.
    pub(crate) route_path: Option<&'a PathCondition>,
    pub(crate) upstream: Option<Rc<Upstream>>,
    pub(crate) endpoint: Option<Rc<Endpoint>>,
    pub(crate) attempts: u32,
    /// Why the latest attempt that got no response failed.
    pub(crate) cause: Option<Cause>,
    /// Why it is listed even if it succeeds: it was retried after a failed connect, or sent again
    /// although an endpoint that may have received it had not responded.
    pub(crate) repeat: Option<Box<str>>,
    pub(crate) request_id: String,
    /// What the configured filters recorded, if there are any.
    pub(crate) filters: Option<Rc<RefCell<FilterLog>>>,
    /// The request's span, if tracing is enabled.
    pub(crate) span: Option<SpanContext>,
    /// What the access logs show of the response head, if anything.
    response: Option<Box<ResponseInfo>>,
}

impl RequestRecord<'_> {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            ended: None,
            status: 0,
            upstream_status: 0,
            grpc_status: None,
            flag: None,
            retry_denied: None,
            details: Cow::Borrowed(""),
            bytes_received: 0,
            bytes_sent: 0,
            connection: ConnectionOption::Close,
            is_truncated: false,
            has_tunnel: false,
            is_denied_remotely: false,
            flow: None,
            route: None,
            unrouted_log: None,
            route_path: None,
            upstream: None,
            endpoint: None,
            attempts: 0,
            cause: None,
            repeat: None,
            request_id: String::new(),
            filters: None,
            span: None,
            response: None,
        }
    }

    /// Records the headers of the upstream response that is being relayed.
    pub(crate) fn note_response(&mut self, worker: &Worker, headers: &HeaderList) {
        self.response = worker.log.capture(headers, false);
        let has_failed =
            |status| self.status == status || self.grpc_status.is_some_and(|code| code != 0);
        if has_failed(403) && self.flag.is_none() && self.is_denial(headers) {
            self.is_denied_remotely = true;
            self.details = DENIED_REMOTELY.into();
        } else if has_failed(502) && hops::reports_loop(headers) {
            self.fail(ReplyReason::Loop.flag(), ReplyReason::Loop.details());
        }
    }

    /// Whether a response from a Service is the local reply of its node to a denied call.
    fn is_denial(&self, headers: &HeaderList) -> bool {
        let upstream = self.upstream.as_ref();
        let status = headers.get("proxy-status");
        upstream.is_some_and(|upstream| upstream.cluster.service.is_some())
            && status.is_some_and(|status| status.as_bytes() == DENIED_STATUS)
    }

    /// Records that the response is this local reply.
    pub(crate) fn note_local_reply(&mut self, worker: &Worker, reply: &LocalReply) {
        self.status = reply.status.as_u16();
        self.response = worker.log.capture(&reply.headers, true);
        self.fail_with_reply(reply);
    }

    /// Records why the request failed, unless an earlier failure was recorded.
    pub(crate) fn fail(&mut self, flag: ResponseFlag, details: &'static str) {
        self.fail_with(Some(flag), details.into());
    }

    /// Records the flag and details of a local reply, unless an earlier failure was recorded.
    pub(crate) fn fail_with_reply(&mut self, reply: &LocalReply) {
        self.fail_with(reply.flag, reply.details.clone());
    }

    /// Records that the client disconnected, unless an earlier failure was recorded.
    pub(crate) fn fail_with_disconnect(&mut self) {
        let details = "the client disconnected";
        self.fail(ResponseFlag::DownstreamTermination, details);
    }

    /// Records an expired `max_stream_duration`. It has a flag of its own in the access log, while
    /// the client gets the same reply as for any other timeout.
    pub(crate) fn note_timeout(&mut self, cause: Timeout) {
        if cause == Timeout::MaxStreamDuration {
            self.fail(ResponseFlag::StreamDuration, MAX_STREAM_DURATION_EXPIRED);
        }
    }

    fn fail_with(&mut self, flag: Option<ResponseFlag>, details: Cow<'static, str>) {
        if self.flag.is_none() {
            self.flag = flag;
            self.details = details;
        }
    }

    /// Takes over the result of a hedged attempt, which has a record of its own.
    pub(crate) fn merge(&mut self, attempt: RequestRecord<'_>) {
        self.ended = attempt.ended;
        self.status = attempt.status;
        self.upstream_status = attempt.upstream_status;
        self.is_denied_remotely = attempt.is_denied_remotely;
        self.grpc_status = attempt.grpc_status;
        self.connection = attempt.connection;
        self.is_truncated = attempt.is_truncated;
        self.endpoint = attempt.endpoint;
        self.cause = attempt.cause;
        self.response = attempt.response;
        self.repeat = self.repeat.take().or(attempt.repeat);
        self.fail_with(attempt.flag, attempt.details);
    }

    /// Adds the finished request to the metrics and the access logs. Returns when it ended, and its duration.
    pub(crate) fn finish(
        &self,
        connection: &ConnectionInfo,
        counters: &ListenerCounters,
        head: &RequestHead,
    ) -> (Instant, Duration) {
        let ended = self.ended.unwrap_or_else(Instant::now);
        let duration = ended - self.started;
        self.count(counters, duration);
        self.count_for_route(&connection.worker, duration);
        if connection.worker.log.is_enabled() {
            self.write_access_log(connection, head, ended);
        }
        (ended, duration)
    }

    fn count_for_route(&self, worker: &Worker, duration: Duration) {
        let Some(route) = self.route else { return };
        worker.route_stats.count(route, |counters| {
            counters.requests.increment();
            counters.time.record(duration);
            if let Some(class) = status_class(self.status) {
                counters.responses[class].increment();
            }
            if self.grpc_status.is_some_and(|code| code != 0) {
                counters.grpc_errors.increment();
            }
            counters.bytes_received.add(self.bytes_received);
            counters.bytes_sent.add(self.bytes_sent);
        });
    }

    fn count(&self, counters: &ListenerCounters, duration: Duration) {
        counters.time.record(duration);
        if let Some(class) = status_class(self.status) {
            counters.responses[class].increment();
        }
        match self.route.map(|route| &route.action) {
            Some(Action::Redirect(_)) => counters.redirects.increment(),
            Some(Action::Respond(_)) => counters.direct_responses.increment(),
            Some(Action::Files(_)) if self.upstream.is_none() => counters.files.increment(),
            Some(Action::Forward(_) | Action::Files(_)) | None => {}
        }
        for flag in self.flags() {
            counters.flags[flag.index()].increment();
        }
        counters.bytes_received.add(self.bytes_received);
        counters.bytes_sent.add(self.bytes_sent);
        if let Some(upstream) = &self.upstream {
            upstream.counters().time.record(duration);
        }
    }

    /// Writes the finished request to the access logs.
    pub(crate) fn write_access_log(
        &self,
        connection: &ConnectionInfo,
        head: &RequestHead,
        ended: Instant,
    ) {
        let (listener, peer) = (connection.listener.active(), connection.addresses.client);
        let filters = self.filters.as_ref().map(|log| log.borrow());
        let target = redacted_target(head.target(), filters.as_deref());
        let http = HttpEntry {
            started: self.started,
            method: head.method.as_str(),
            target: &target,
            headers: &head.headers,
            client: connection.client_ip(head),
            trusts_proto: head.origin.client.is_some(),
            lists_peer: head.origin.lists_peer,
            status: self.status,
            grpc_status: self.grpc_status,
            details: &self.details,
            response: self.response.as_deref(),
            route: self.route.map(Arc::as_ref),
            selection: (self.route)
                .map_or(self.unrouted_log, |it| it.telemetry.access_log.as_deref()),
            attempts: self.attempts,
            request_id: &self.request_id,
            trace_id: self.span.map(|span| span.trace_id),
            span_id: self.span.map(|span| span.span_id),
        };
        let certificate = connection.certificate.as_ref();
        let duration = ended - self.started;
        connection.worker.log.write(&Entry {
            local: Some(connection.addresses.local),
            flags: self.flags().map(ResponseFlag::code).collect(),
            bytes: Transferred {
                received: self.bytes_received,
                sent: self.bytes_sent,
            },
            cluster: self.upstream.as_ref().map(|it| &it.cluster.name),
            upstream: self.endpoint.as_ref().map(|endpoint| &*endpoint.label),
            tls: connection.tls.as_deref(),
            certificate: certificate.map(|certificate| &certificate.identity),
            caller: connection.caller.as_ref(),
            filters: filters.as_deref(),
            http: Some(http),
            ..Entry::new(&listener.label, head.version_name(), peer, duration)
        });
    }

    /// Passes the response flags to a filter that has asked for them. `pending` is not recorded yet.
    #[inline(always)]
    pub(crate) fn share_flags(&self, pending: Option<ResponseFlag>) {
        if let Some(log) = &self.filters
            && let Some(shared) = &log.borrow().response_flags
        {
            let flags = self.flags().chain(pending.filter(|_| self.flag.is_none()));
            let bits = flags.fold(0, |bits, flag| bits | flag.envoy_bit());
            shared.store(bits, Ordering::Relaxed);
        }
    }

    /// All response flags of the request.
    pub(crate) fn flags(&self) -> impl Iterator<Item = ResponseFlag> {
        let denied = self.retry_denied.filter(|flag| Some(*flag) != self.flag);
        let was_delayed = self
            .filters
            .as_ref()
            .is_some_and(|log| log.borrow().was_delayed);
        let delayed = was_delayed.then_some(ResponseFlag::DelayInjected);
        self.flag.into_iter().chain(denied).chain(delayed)
    }
}

/// The `details` that go with [`ResponseFlag::StreamDuration`].
pub(crate) const MAX_STREAM_DURATION_EXPIRED: &str = "the route's max_stream_duration expired";

/// The `details`, on the caller's node, of a call that the service port denies.
pub(crate) const DENIED_REMOTELY: &str = "denied by the instance's node (see skein authz check)";

/// The `Proxy-Status` of a call that the service port denies (RFC 9209, 2.3.17).
pub(crate) const DENIED_STATUS: &[u8] = b"skein; error=http_request_denied";

/// The index of a status's class in the response counters, from 0 for 1xx.
pub(crate) fn status_class(status: u16) -> Option<usize> {
    (100..600)
        .contains(&status)
        .then(|| usize::from(status / 100) - 1)
}

/// The request target without the credentials that a filter found in its query.
fn redacted_target<'a>(target: &'a str, filters: Option<&FilterLog>) -> Cow<'a, str> {
    let query = filters.and_then(|log| log.redacted_query.as_deref());
    match target.split_once('?').zip(query) {
        Some(((path, _), query)) => [path, query].concat().into(),
        None => target.into(),
    }
}
