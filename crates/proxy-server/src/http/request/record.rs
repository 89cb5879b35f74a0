//! What is remembered of one request until it is over: for the access log and the metrics.
//!
//! Owns the log line. Never decides anything.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::SystemTime;

use proxy_config::compiled::{HeaderChange, Route};
use tokio::time::Instant;

use super::forwarded::client_address;
use crate::cluster::{Endpoint, Upstream};
use crate::context::{Worker, WorkerListener};
use crate::http::forward::headers::ConnectionOption;
use crate::http::reply::direct::{Own, counted};
use crate::net::clock::timestamp;
use crate::protocol::http1::RequestHead;
use crate::stats::access_log::Line;
use crate::stats::flags::ResponseFlag;

/// One request's story.
#[derive(Debug)]
pub(crate) struct Record<'a> {
    pub(crate) started: Instant,
    /// When the response was over.
    pub(crate) ended: Option<Instant>,
    /// 0: no response was begun.
    pub(crate) status: u16,
    /// Of a call of gRPC.
    pub(crate) grpc_status: Option<u16>,
    pub(crate) flag: Option<ResponseFlag>,
    /// Why a try that failed was the last one, though another was wanted.
    pub(crate) retry_denied: Option<ResponseFlag>,
    /// A phrase on what went wrong.
    pub(crate) details: &'static str,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    /// What the client was told about its connection.
    pub(crate) connection: ConnectionOption,
    /// The response ended before its end.
    pub(crate) broken_off: bool,
    pub(crate) route: Option<&'a Route>,
    pub(crate) upstream: Option<Rc<Upstream>>,
    pub(crate) endpoint: Option<Rc<Endpoint>>,
    pub(crate) tries: u32,
    pub(crate) request_id: String,
    /// What the route answers by itself.
    pub(crate) own: Option<Own<'a>>,
    /// What the config changes of the headers of an answer of our own.
    pub(crate) changes: Vec<HeaderChange>,
}

impl Record<'_> {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            ended: None,
            status: 0,
            grpc_status: None,
            flag: None,
            retry_denied: None,
            details: "",
            received: 0,
            sent: 0,
            connection: ConnectionOption::Close,
            broken_off: false,
            route: None,
            upstream: None,
            endpoint: None,
            tries: 0,
            request_id: String::new(),
            own: None,
            changes: Vec::new(),
        }
    }

    /// Takes over what became of a try that had a record of its own.
    pub(crate) fn take_over(&mut self, tried: Record<'_>) {
        self.ended = tried.ended;
        self.status = tried.status;
        self.grpc_status = tried.grpc_status;
        self.connection = tried.connection;
        self.broken_off = tried.broken_off;
        self.endpoint = tried.endpoint;
        if let Some(flag) = tried.flag {
            self.blame(flag, tried.details);
        }
    }

    /// Notes why it went wrong; the first reason stands.
    pub(crate) fn blame(&mut self, flag: ResponseFlag, details: &'static str) {
        if self.flag.is_none() {
            self.flag = Some(flag);
            self.details = details;
        }
    }

    fn flags(&self) -> impl Iterator<Item = ResponseFlag> {
        let other = self
            .retry_denied
            .filter(|denied| Some(*denied) != self.flag);
        self.flag.into_iter().chain(other)
    }

    /// Counts it, now that it is over.
    pub(crate) fn count(&self, counters: &crate::stats::counters::ListenerCounters, now: Instant) {
        let took = now - self.started;
        counters.time.record(took);
        if let Some(class) = class_of(self.status) {
            counters.responses[class].increment();
        }
        if let Some(counter) = self
            .route
            .and_then(|route| counted(counters, &route.action))
        {
            counter.increment();
        }
        for flag in self.flags() {
            counters.flags[flag.index()].increment();
        }
        counters.bytes_received.add(self.received);
        counters.bytes_sent.add(self.sent);
        if let Some(upstream) = &self.upstream {
            upstream.counters().time.record(took);
        }
    }

    /// The line of the access log.
    fn line(&self, head: &RequestHead, from: &From<'_>, now: Instant) -> Line {
        let took = now - self.started;
        let wall = SystemTime::now();
        let mut line = Line::new(&timestamp(wall.checked_sub(took).unwrap_or(wall)));
        line.text("listener", from.listener);
        line.text("method", head.method.as_str());
        line.text("host", &header(head, "host"));
        line.text("path", head.target());
        line.text(
            "protocol",
            match head.version {
                http::Version::HTTP_10 => "HTTP/1.0",
                http::Version::HTTP_2 => "HTTP/2",
                _ => "HTTP/1.1",
            },
        );
        line.number("status", u64::from(self.status));
        if let Some(code) = self.grpc_status {
            line.number("grpc_status", u64::from(code));
        }
        let flags = self
            .flags()
            .map(ResponseFlag::code)
            .collect::<Vec<_>>()
            .join(",");
        line.text("flags", if flags.is_empty() { "-" } else { &flags });
        if !self.details.is_empty() {
            line.text("details", self.details);
        }
        line.number("bytes_received", self.received);
        line.number("bytes_sent", self.sent);
        line.millis("duration_ms", took);
        line.text("client", from.client);
        line.text("peer", from.peer);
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
            line.number("tries", u64::from(self.tries));
        }
        line.text("user_agent", &header(head, "user-agent"));
        line.text("request_id", &self.request_id);
        line
    }
}

/// Writes a request of `peer` that ended then to the access log.
pub(crate) fn log(
    worker: &Worker,
    slot: &WorkerListener,
    peer: SocketAddr,
    (head, record, now): (&RequestHead, &Record<'_>, Instant),
) {
    let trusted_hops = slot.trusted_hops(&worker.routing().config.defaults);
    let client = client_address(&head.headers, peer.ip(), trusted_hops);
    let from = From {
        listener: &slot.active().label,
        client: &client.to_canonical().to_string(),
        peer: &peer.to_string(),
    };
    worker.log.write(record.line(head, &from, now));
}

/// Where a request came from.
#[derive(Debug)]
struct From<'a> {
    listener: &'a str,
    /// Whom it is from, through trusted proxies.
    client: &'a str,
    /// The other end of the connection.
    peer: &'a str,
}

/// The index of a status among the classes from 1xx.
pub(crate) fn class_of(status: u16) -> Option<usize> {
    (100..600)
        .contains(&status)
        .then(|| usize::from(status / 100) - 1)
}

/// Bytes that are not UTF-8 become U+FFFD.
fn header<'a>(head: &'a RequestHead, name: &str) -> Cow<'a, str> {
    let value = head.headers.get(name).map(|value| value.as_bytes());
    String::from_utf8_lossy(value.unwrap_or_default())
}
