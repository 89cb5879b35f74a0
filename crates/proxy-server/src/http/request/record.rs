//! What is recorded about one request for the access log and the metrics.

use std::borrow::Cow;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::SystemTime;

use proxy_config::compiled::{Action, Route};
use proxy_filters::FilterLog;
use tokio::time::Instant;

use super::deadlines::Timeout;
use super::forwarded::client_address;
use crate::cluster::{Endpoint, Upstream};
use crate::context::{Worker, WorkerListener};
use crate::http::reply::LocalReply;
use crate::net::clock::timestamp;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::message::RequestHead;
use crate::stats::access_log::Line;
use crate::stats::counters::ListenerCounters;
use crate::stats::flags::ResponseFlag;

/// The record of one request. It is filled in as the request proceeds.
#[derive(Debug)]
pub(crate) struct RequestRecord<'a> {
    pub(crate) started: Instant,
    /// When the relayed response ended.
    pub(crate) ended: Option<Instant>,
    /// 0 until a response has started.
    pub(crate) status: u16,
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
    pub(crate) route: Option<&'a Route>,
    pub(crate) upstream: Option<Rc<Upstream>>,
    pub(crate) endpoint: Option<Rc<Endpoint>>,
    pub(crate) attempts: u32,
    pub(crate) request_id: String,
    /// What the configured filters recorded, if there are any.
    pub(crate) filters: Option<Rc<RefCell<FilterLog>>>,
}

impl RequestRecord<'_> {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            ended: None,
            status: 0,
            grpc_status: None,
            flag: None,
            retry_denied: None,
            details: Cow::Borrowed(""),
            bytes_received: 0,
            bytes_sent: 0,
            connection: ConnectionOption::Close,
            is_truncated: false,
            route: None,
            upstream: None,
            endpoint: None,
            attempts: 0,
            request_id: String::new(),
            filters: None,
        }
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
        self.grpc_status = attempt.grpc_status;
        self.connection = attempt.connection;
        self.is_truncated = attempt.is_truncated;
        self.endpoint = attempt.endpoint;
        self.fail_with(attempt.flag, attempt.details);
    }

    /// Adds the finished request to the metrics.
    pub(crate) fn count(&self, counters: &ListenerCounters, ended: Instant) {
        let duration = ended - self.started;
        counters.time.record(duration);
        if let Some(class) = status_class(self.status) {
            counters.responses[class].increment();
        }
        match self.route.map(|route| &route.action) {
            Some(Action::Redirect(_)) => counters.redirects.increment(),
            Some(Action::Respond(_)) => counters.direct_responses.increment(),
            Some(Action::Forward(_)) | None => {}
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

    /// Writes the finished request to the access log.
    pub(crate) fn write_access_log(
        &self,
        worker: &Worker,
        listener: &WorkerListener,
        peer: SocketAddr,
        head: &RequestHead,
        ended: Instant,
    ) {
        let trusted_hops = listener.trusted_hops(&worker.routing().config.defaults);
        let client = client_address(&head.headers, peer.ip(), trusted_hops);
        let duration = ended - self.started;
        let now = SystemTime::now();
        let mut line = Line::new(&timestamp(now.checked_sub(duration).unwrap_or(now)));
        line.text("listener", &listener.active().label);
        line.text("method", head.method.as_str());
        line.text("host", &header(head, "host"));
        line.text("path", head.target());
        line.text("protocol", head.version_name());
        line.number("status", u64::from(self.status));
        if let Some(code) = self.grpc_status {
            line.number("grpc_status", u64::from(code));
        }
        let flags: Vec<_> = self.flags().map(ResponseFlag::code).collect();
        let flags = flags.join(",");
        line.text("flags", if flags.is_empty() { "-" } else { &flags });
        if !self.details.is_empty() {
            line.text("details", &self.details);
        }
        line.number("bytes_received", self.bytes_received);
        line.number("bytes_sent", self.bytes_sent);
        line.millis("duration_ms", duration);
        line.text("client", &client.to_canonical().to_string());
        line.text("peer", &peer.to_string());
        if let Some(route) = self.route {
            line.text("virtual_host", &route.virtual_host.to_string());
            line.number("route", route.index as u64);
            if let Some(action) = route.action.local_reply_kind() {
                line.text("action", action);
            }
        }
        if let Some(upstream) = &self.upstream {
            line.text("cluster", &upstream.cluster.name.to_string());
        }
        if let Some(endpoint) = &self.endpoint {
            line.text("upstream", &endpoint.label);
            line.number("attempts", u64::from(self.attempts));
            // The name of the same field in 0.1.
            line.number("tries", u64::from(self.attempts));
        }
        line.text("user_agent", &header(head, "user-agent"));
        line.text("request_id", &self.request_id);
        worker.log.write(line);
    }

    fn flags(&self) -> impl Iterator<Item = ResponseFlag> {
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

/// The index of a status's class in the response counters, from 0 for 1xx.
pub(crate) fn status_class(status: u16) -> Option<usize> {
    (100..600)
        .contains(&status)
        .then(|| usize::from(status / 100) - 1)
}

/// Bytes that are not UTF-8 become U+FFFD.
fn header<'a>(head: &'a RequestHead, name: &str) -> Cow<'a, str> {
    let value = head.headers.get(name).map(|value| value.as_bytes());
    String::from_utf8_lossy(value.unwrap_or_default())
}
