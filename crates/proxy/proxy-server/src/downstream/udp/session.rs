//! A UDP session: one client's datagrams to one endpoint, and the responses.
//!
//! The upstream socket is connected, so it receives only from that endpoint. The session ends at
//! the listener's idle timeout, or when the endpoint is unreachable.

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use mesh_report::cause::Cause;
use proxy_config::compiled::Protocol;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::replies::{Overdue, REPLY_TIMEOUT, Replies};
use super::{BATCH, Flow, RECEIVE_BUFFER, UdpListener};
use crate::cluster::{AttemptOutcome, Endpoint, Upstream, UpstreamSocket};
use crate::context::{ActiveListener, WorkerListener};
use crate::downstream::drain::track_drain_deadline;
use crate::downstream::report::Opening;
use crate::downstream::sample;
use crate::net::timer::{Progress, Timer, earlier};
use crate::net::turn;
use crate::stats::access_log::entry::{Entry, Transferred};
use crate::stats::counters::GaugeGuard;
use crate::stats::flags::ResponseFlag;
use crate::stats::flows::{FlowCounters, FlowParts};
use crate::stats::signal::Signal;

/// The idle timeout of a session while its listener drains.
const DRAIN_IDLE: Duration = Duration::from_secs(1);

/// How long a session that expires before [`REPLY_TIMEOUT`] must have waited, to have missed a reply.
const EXPIRED_WAIT_MIN: Duration = Duration::from_millis(500);

/// A session waits for responses and for ICMP errors.
const INTERESTS: Interest = Interest::READABLE.add(Interest::ERROR);

#[derive(Debug)]
pub(super) struct Session {
    pub(super) flow: Flow,
    upstream_socket: UpstreamSocket,
    upstream: Rc<Upstream>,
    /// The endpoint's index in `upstream`. Indices change with the config, so the endpoint is held
    /// too.
    endpoint_index: usize,
    endpoint: Rc<Endpoint>,
    counters: Rc<FlowCounters>,
    started: Instant,
    progress: Progress,
    /// Set when the session ends, to its response flag if it has one.
    outcome: RefCell<Option<Option<ResponseFlag>>>,
    ended: Notify,
    has_response: Cell<bool>,
    replies: Replies,
    /// A missing reply has counted against the endpoint, and none has arrived since.
    is_failing: Cell<bool>,
    /// The session has been reported as an error, which it is only once.
    is_reported: Cell<bool>,
    /// Datagrams and bytes received from the client; `sent` has those sent to it.
    received: Cell<(u64, u64)>,
    sent: Cell<(u64, u64)>,
}

impl Session {
    pub(super) fn new(
        udp: &UdpListener,
        flow: Flow,
        upstream: &Rc<Upstream>,
        endpoint_index: usize,
        upstream_socket: UpstreamSocket,
    ) -> Rc<Self> {
        let started = Instant::now();
        let counters = udp.worker.flows.get(FlowParts {
            listener: &udp.listener.active().label,
            route: None,
            cluster: Some(&upstream.configured.key),
        });
        Rc::new(Self {
            flow,
            upstream_socket,
            upstream: upstream.clone(),
            endpoint_index,
            endpoint: upstream.endpoints[endpoint_index].clone(),
            counters,
            started,
            progress: Progress::new(started),
            outcome: RefCell::default(),
            ended: Notify::new(),
            has_response: Cell::new(false),
            replies: Replies::default(),
            is_failing: Cell::new(false),
            is_reported: Cell::new(false),
            received: Cell::default(),
            sent: Cell::default(),
        })
    }

    /// Whether the session can carry more datagrams. After its endpoint is removed from the
    /// cluster, it can for the drain timeout.
    pub(super) fn is_usable(&self, drain: impl FnOnce() -> Duration) -> bool {
        let retired = self.endpoint.retired_since();
        self.outcome.borrow().is_none()
            && self.endpoint.is_eligible()
            && retired.is_none_or(|since| since.elapsed() < drain())
    }

    /// Ends the session without an error.
    pub(super) fn end(&self) {
        self.end_with(None);
    }

    fn end_with(&self, flag: Option<ResponseFlag>) {
        self.outcome.borrow_mut().get_or_insert(flag);
        self.ended.notify_one();
    }

    /// Sends a client's datagram to the endpoint. Returns false if the session has ended, in which
    /// case a new one may send it.
    pub(super) fn send(&self, udp: &UdpListener, datagram: &[u8]) -> bool {
        self.progress.mark();
        let now = turn::now();
        self.check_replies(udp, now, REPLY_TIMEOUT);
        // Tokio's `try_send` would fail until the runtime has seen the socket become writable.
        match SockRef::from(&self.upstream_socket.socket).send(datagram) {
            Ok(_) => {
                self.replies.note_sent(now);
                self.counters.count_signal(Signal::Datagram);
                let (count, bytes) = self.received.get();
                self.received
                    .set((count + 1, bytes + datagram.len() as u64));
                true
            }
            Err(error) if is_unreachable(&error) => {
                self.record_unreachable();
                false
            }
            // The send buffer is full or the datagram is too large, so it is dropped.
            Err(_) => {
                self.upstream.counters().datagrams_dropped.increment();
                true
            }
        }
    }

    /// Counts a reply that is missing after `timeout` against the endpoint, if one was expected.
    fn check_replies(&self, udp: &UdpListener, now: Instant, timeout: Duration) {
        let (upstream, endpoint) = (&self.upstream, self.endpoint_index);
        let has_failed = match self.replies.take_overdue(now, timeout) {
            None => false,
            Some(Overdue::First(sent)) => upstream.record_no_first_reply(endpoint, sent),
            Some(Overdue::Usual(sent)) => upstream.record_missing_reply(endpoint, sent),
        };
        if has_failed {
            self.is_failing.set(true);
            self.report_error(udp, ResponseFlag::UpstreamTimeout);
        }
    }

    fn report_error(&self, udp: &UdpListener, flag: ResponseFlag) {
        if !self.is_reported.replace(true) {
            self.opening(udp, &udp.listener.active()).failed_later(flag);
        }
    }

    fn record_reply(&self) {
        let (upstream, endpoint, now) = (&self.upstream, self.endpoint_index, turn::now());
        self.counters.count_signal(Signal::DatagramReply);
        let (datagrams, _) = self.received.get();
        self.replies.note_reply(datagrams);
        upstream.record_datagram(endpoint, now);
        let was_failing = self.is_failing.replace(false);
        if !self.has_response.replace(true) {
            self.counters.count_signal(Signal::Replied);
            upstream.record_first_reply(endpoint, self.started);
        } else if was_failing {
            // This ends the endpoint's consecutive failures.
            upstream.record_response(endpoint, 200, now);
        }
    }

    /// Records that the endpoint is unreachable, and ends the session.
    fn record_unreachable(&self) {
        self.endpoint.backoff.record(false);
        self.upstream.counters().connect_failures.increment();
        let since = || self.started.elapsed();
        self.upstream
            .record_failure(self.endpoint_index, AttemptOutcome::LocalFailure, since);
        (self.upstream).note_cause(self.endpoint_index, Cause::ConnectionRefused);
        self.end_with(Some(ResponseFlag::UpstreamConnectFailure));
    }

    /// Relays responses to the client until the session ends.
    pub(super) async fn run(self: Rc<Self>, udp: &UdpListener) {
        let active = udp.listener.active();
        let counters = active.counters(udp.listener.worker);
        let upstream = self.upstream.counters();
        counters.connections.increment();
        upstream.requests.increment();
        self.opening(udp, &active).succeeded();
        let _active = GaugeGuard::new(&counters.connections_active);
        let _in_use = (
            GaugeGuard::new(&upstream.requests_active),
            self.endpoint.enter(),
        );
        let sampled = sample::session(&udp.worker, &active, self.flow);
        let cleanup = Cleanup(&self, udp);
        let mut timer = Timer::new(self.started);
        let drain_deadline = Cell::new(None);
        let cluster = &self.upstream.configured;
        let mut tracking = pin!(track_drain_deadline(
            &udp.worker,
            &udp.listener,
            cluster,
            &drain_deadline
        ));
        let deadline = || {
            let end = earlier(self.idle_deadline(&udp.listener), drain_deadline.get());
            earlier(end, self.replies.first_deadline())
        };
        while self.outcome.borrow().is_none() {
            let activity = async {
                tokio::select! {
                    ready = self.upstream_socket.socket.ready(INTERESTS) => {
                        if ready.is_ok_and(|ready| ready.is_error()) {
                            self.take_socket_error();
                        }
                        self.relay_responses(udp);
                    }
                    () = self.ended.notified() => {}
                    () = udp.listener.drain_changed.notified() => {}
                    never = &mut tracking => match never {},
                }
                tokio::task::yield_now().await;
            };
            if timer.until(deadline, activity).await.is_err() {
                self.on_deadline(udp, drain_deadline.get());
            }
        }
        let flag = self.outcome.take().flatten();
        if let Some(flag) = flag {
            counters.flags[flag.index()].increment();
        }
        if let Some(flag @ ResponseFlag::UpstreamConnectFailure) = flag {
            self.report_error(udp, flag);
            sampled.inspect(|hold| hold.fail());
        }
        counters.time.record(self.started.elapsed());
        drop(cleanup);
        if udp.worker.log.is_enabled() {
            udp.worker.log.write(&self.entry(&active, flag));
        }
    }

    /// Handles the deadline that has passed: that of a drain, of idleness, or of the first reply.
    fn on_deadline(&self, udp: &UdpListener, drain_deadline: Option<Instant>) {
        let now = Instant::now();
        let has_passed = |deadline: Option<Instant>| deadline.is_some_and(|at| at <= now);
        if has_passed(drain_deadline) {
            self.end_with(Some(ResponseFlag::DrainTimeout));
        } else if has_passed(self.idle_deadline(&udp.listener)) {
            // The last datagram of a longer session may well be a farewell.
            if !self.has_response.get() {
                self.check_replies(udp, now, EXPIRED_WAIT_MIN);
            }
            let active = udp.listener.active();
            active.counters(udp.listener.worker).udp.idle.increment();
            self.end();
        } else {
            self.check_replies(udp, now, REPLY_TIMEOUT);
        }
    }

    /// When the session expires unless there is more traffic.
    fn idle_deadline(&self, listener: &WorkerListener) -> Option<Instant> {
        let active = listener.active();
        let Protocol::Udp(config) = &active.config.protocol else {
            return Some(self.started);
        };
        let idle = config.idle_timeout.map(|idle| self.progress.deadline(idle));
        // UDP has no close, so a draining listener uses a short idle timeout.
        let drained = listener.drain_started().map(|started| {
            let idle_at = self.progress.deadline(DRAIN_IDLE);
            idle_at.max(started + DRAIN_IDLE)
        });
        earlier(idle, drained)
    }

    /// Takes the socket's pending ICMP error, which may show that the endpoint is unreachable.
    fn take_socket_error(&self) {
        let socket = &self.upstream_socket.socket;
        if let Ok(Some(error)) = socket.take_error()
            && is_unreachable(&error)
        {
            self.record_unreachable();
        }
        // Clear the readiness, so that the next error wakes the task again.
        let _ = socket.try_io(Interest::ERROR, || -> io::Result<()> {
            Err(io::ErrorKind::WouldBlock.into())
        });
    }

    fn relay_responses(&self, udp: &UdpListener) {
        RECEIVE_BUFFER.with_borrow_mut(|buffer| {
            for _ in 0..BATCH {
                match self.upstream_socket.socket.try_recv(buffer) {
                    Ok(count) => {
                        self.progress.mark();
                        self.record_reply();
                        if udp.send_to_client(self.flow, &buffer[..count]) {
                            let (datagrams, bytes) = self.sent.get();
                            self.sent.set((datagrams + 1, bytes + count as u64));
                        }
                    }
                    Err(error) if is_unreachable(&error) => return self.record_unreachable(),
                    Err(_) => return,
                }
            }
        });
    }

    fn opening<'a>(&'a self, udp: &'a UdpListener, listener: &'a ActiveListener) -> Opening<'a> {
        Opening {
            upstream: Some(&self.upstream),
            endpoint: Some(self.endpoint_index),
            ..Opening::new(&udp.worker, listener, self.flow.client)
        }
    }

    fn entry<'a>(&'a self, listener: &'a ActiveListener, flag: Option<ResponseFlag>) -> Entry<'a> {
        let [(received, received_bytes), (sent, sent_bytes)] =
            [self.received.get(), self.sent.get()];
        let duration = self.started.elapsed();
        Entry {
            local: Some(self.flow.local_address(listener.address)),
            flags: flag.map(ResponseFlag::code).into_iter().collect(),
            bytes: Transferred {
                received: received_bytes,
                sent: sent_bytes,
            },
            datagrams: Some(Transferred { received, sent }),
            cluster: Some(&self.upstream.cluster.name),
            upstream: Some(&self.endpoint.label),
            ..Entry::new(&listener.label, "UDP", self.flow.client, duration)
        }
    }
}

/// Removes a session from its listener, however its task ends.
struct Cleanup<'a>(&'a Rc<Session>, &'a UdpListener);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        self.1.remove(self.0);
        self.0.upstream.wake_one();
    }
}

/// Whether an ICMP error showed the endpoint to be unreachable. The kernel reports it on a later
/// call.
fn is_unreachable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable
    )
}
