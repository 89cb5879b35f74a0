//! All timeouts of a request, combined into one deadline per phase.
//!
//! A deadline is recomputed whenever the request is polled, because most of them move: with the
//! progress of a body, or when a drain starts. Each one names its cause, so the code that hits it
//! knows which timeout expired.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use proxy_config::compiled::{ClientTimeouts, Route};
use tokio::time::Instant;

use super::upload_state::UploadState;
use crate::cluster::Upstream;
use crate::context::WorkerListener;
use crate::net::timer::{Timer, earlier};
use crate::protocol::grpc;
use crate::protocol::message::RequestHead;

/// The timeout that a deadline comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timeout {
    /// `drain_timeout`, after the request's listener, route or cluster was removed.
    Drain,
    /// `request_timeout`: the client has not sent the whole request.
    Request,
    /// The route's `max_stream_duration`.
    MaxStreamDuration,
    /// The `grpc-timeout` that the client chose.
    Grpc,
    /// The route's `timeout`, or its cap on `grpc-timeout`.
    Route,
    /// The route's `per_try_timeout`.
    PerTry,
    /// The idle timeout: no data has moved in either direction.
    Idle,
}

/// A point in time, and the timeout that expires then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    pub(crate) cause: Timeout,
}

impl Timeout {
    /// The deadline at which this timeout expires, if it is running.
    pub(crate) fn at(self, at: Option<Instant>) -> Option<Deadline> {
        at.map(|at| Deadline { at, cause: self })
    }
}

impl Deadline {
    pub(crate) fn has_passed(&self) -> bool {
        self.at <= Instant::now()
    }
}

/// The timeouts of one request.
#[derive(Debug, Clone)]
pub(crate) struct Deadlines<'a> {
    upload: &'a UploadState,
    listener: &'a WorkerListener,
    route_drain: &'a Cell<Option<Instant>>,
    cluster_drain: Option<Rc<Cell<Option<Instant>>>>,
    /// Counts from the last byte of the request.
    route_timeout: Option<Duration>,
    /// `route_timeout` does not limit the response body.
    route_timeout_ends_at_head: bool,
    per_try_timeout: Option<Duration>,
    /// An attempt continues after `per_try_timeout`, and another one starts beside it.
    hedges: bool,
    idle_timeout: Option<Duration>,
    /// `idle_timeout` is the built-in one, which ends only what is stalled.
    spares_quiet_streams: bool,
    /// A gRPC call waits for its response head for as long as its caller does.
    waits_for_caller: bool,
    request_deadline: Option<Instant>,
    /// The fixed end of the request, from `max_stream_duration` or `grpc-timeout`.
    end: Option<Deadline>,
    /// The client chose `end` itself.
    is_end_from_client: bool,
}

impl<'a> Deadlines<'a> {
    #[inline(always)]
    pub(super) fn new(
        listener: &'a WorkerListener,
        timeouts: ClientTimeouts,
        route: &Route,
        upload: &'a UploadState,
        route_drain: &'a Cell<Option<Instant>>,
    ) -> Self {
        let (limits, started) = (&route.limits, upload.started);
        let enabled = |timeout: Duration| (!timeout.is_zero()).then_some(timeout);
        let end = limits.max_stream_duration.map(|max| started + max);
        Self {
            upload,
            listener,
            route_drain,
            cluster_drain: None,
            route_timeout: limits.timeout,
            route_timeout_ends_at_head: limits.timeout_ends_at_head,
            per_try_timeout: route.retry.per_try_timeout,
            hedges: route.retry.hedge,
            idle_timeout: enabled(limits.idle_timeout.unwrap_or(timeouts.stream_idle)),
            spares_quiet_streams: timeouts.spares_quiet_streams && limits.idle_timeout.is_none(),
            waits_for_caller: false,
            request_deadline: enabled(timeouts.request).and_then(|it| started.checked_add(it)),
            end: Timeout::MaxStreamDuration.at(end),
            is_end_from_client: false,
        }
    }

    /// Applies a gRPC call's `grpc-timeout`, which replaces the route's timeout and is capped by
    /// it. The built-in timeouts do not limit the wait for the response: a watch may send its
    /// head with its first event.
    pub(super) fn apply_grpc_timeout(&mut self, head: &RequestHead, route: &Route) {
        if self.route_timeout_ends_at_head {
            (self.route_timeout, self.waits_for_caller) = (None, self.spares_quiet_streams);
        }
        let Some(requested) = grpc::timeout(&head.headers) else {
            return;
        };
        let limits = &route.limits;
        // If the route sets no limit, the default timeout for the response head still applies.
        let keeps_route_timeout = limits.timeout_ends_at_head && limits.grpc_timeout_max.is_none();
        let cap = limits.grpc_timeout_max.or(limits.timeout);
        let (timeout, cause) = match cap.filter(|cap| !keeps_route_timeout && !cap.is_zero()) {
            Some(cap) if cap <= requested => (cap, Timeout::Route),
            _ => (requested, Timeout::Grpc),
        };
        let Some(at) = self.upload.started.checked_add(timeout) else {
            return;
        };
        self.route_timeout = self.route_timeout.filter(|_| keeps_route_timeout);
        self.is_end_from_client = cause == Timeout::Grpc && self.end.is_none_or(|end| at <= end.at);
        self.end = earliest([self.end, cause.at(Some(at))]);
    }

    /// The deadlines for one of several concurrent attempts. The race applies the per-try timeout.
    pub(super) fn for_hedged_attempt<'b>(&'b self, upload: &'b UploadState) -> Deadlines<'b> {
        Deadlines {
            upload,
            per_try_timeout: self.per_try_timeout.filter(|_| !self.hedges),
            ..self.clone()
        }
    }

    /// Makes the route's timeout `timeout`, and lets it cover the response body as well.
    pub(crate) fn set_total_timeout(&mut self, timeout: Duration) {
        self.route_timeout = Some(timeout);
        self.route_timeout_ends_at_head = false;
    }

    pub(super) fn set_cluster(&mut self, upstream: &Upstream) {
        self.cluster_drain = Some(upstream.drain_deadline.clone());
    }

    /// Has no effect if that drain has already started.
    pub(super) fn start_route_drain(&self, timeout: Duration) {
        let deadline = || Instant::now().checked_add(timeout);
        self.route_drain.update(|current| current.or_else(deadline));
    }

    pub(super) fn cancel_route_drain(&self) {
        self.route_drain.set(None);
    }

    /// For waiting on a request filter, a connection or a retry back-off.
    ///
    /// The body is not read in that time, so the request cannot complete and start the route's
    /// timeout. It then counts from the arrival of the head, or from the end of the last attempt.
    pub(crate) fn before_attempt(&self) -> Option<Deadline> {
        let start = self.upload.completed.get();
        let route = self.route_timeout.map(|timeout| match start {
            Some(completed) => completed + timeout,
            None => self.upload.progress.deadline(timeout),
        });
        earliest([self.drain(), self.end, Timeout::Route.at(route)])
    }

    /// For transfers that precede the final response head: interim responses and a buffered body.
    pub(crate) fn before_response(&self) -> Option<Deadline> {
        let route = Timeout::Route.at(self.after_request(self.route_timeout));
        earliest([self.drain(), self.request(), self.end, route, self.idle()])
    }

    /// For the response head of an attempt that started at `attempt_started`.
    pub(crate) fn response_head(&self, attempt_started: Instant) -> Option<Deadline> {
        let route = self.after_request(self.route_timeout);
        let route = route.or_else(|| self.while_upstream_blocks(self.route_timeout?));
        earliest([
            self.drain(),
            self.request(),
            self.end,
            Timeout::Route.at(route),
            self.per_try(attempt_started),
            self.idle()
                .filter(|_| !(self.waits_for_caller && self.upload.is_delivered.get())),
        ])
    }

    /// For response filters and the response body.
    pub(crate) fn response_body(&self) -> Option<Deadline> {
        self.relay(false)
    }

    /// For the response body, which may be quiet if it is a stream.
    pub(crate) fn relay(&self, is_stream: bool) -> Option<Deadline> {
        let timeout = self.route_timeout;
        let timeout = timeout.filter(|_| !self.route_timeout_ends_at_head);
        let route = Timeout::Route.at(self.after_request(timeout));
        let idle = self.idle().filter(|_| !(is_stream && self.is_quiet(1)));
        earliest([self.drain(), self.request(), self.end, route, idle])
    }

    /// For an established tunnel, and for a buffered response whose upstream has finished.
    pub(crate) fn tunnel(&self) -> Option<Deadline> {
        earliest([
            self.drain(),
            self.end,
            self.idle().filter(|_| !self.is_quiet(2)),
        ])
    }

    /// When the drain timeout expires, if the listener, route or cluster was removed.
    pub(crate) fn drain(&self) -> Option<Deadline> {
        let cluster = self.cluster_drain.as_ref().and_then(|cell| cell.get());
        let removed = earlier(cluster, self.route_drain.get());
        Timeout::Drain.at(earlier(self.listener.drain_deadline(), removed))
    }

    /// The fixed end of the request, if it has been reached. An upstream that knows a call's
    /// `grpc-timeout` may reset the stream at that very instant, before the timer fires.
    pub(crate) fn expired_end(&self) -> Option<Deadline> {
        self.end.filter(Deadline::has_passed)
    }

    /// Whether the fixed end of the request is the client's own `grpc-timeout`.
    pub(crate) fn is_end_from_client(&self) -> bool {
        self.is_end_from_client
    }

    pub(crate) fn per_try_timeout(&self) -> Option<Duration> {
        self.per_try_timeout
    }

    /// When the per-try timeout of an attempt expires; `None` until the request is complete.
    pub(crate) fn per_try_expiry(&self, attempt_started: Instant) -> Option<Instant> {
        Some(self.upload.completed.get()?.max(attempt_started) + self.per_try_timeout?)
    }

    fn per_try(&self, attempt_started: Instant) -> Option<Deadline> {
        let timeout = self.per_try_timeout.filter(|_| !self.hedges)?;
        // A body that is too large to replay is written in bursts. Between them, an upstream that
        // reads steadily may appear to be stalled.
        let blocked = || {
            let is_replayable = self.upload.is_replayable.get();
            self.while_upstream_blocks(timeout)
                .filter(|_| is_replayable)
        };
        Timeout::PerTry.at(self.per_try_expiry(attempt_started).or_else(blocked))
    }

    /// Runs only while the client is the one that holds up the request.
    fn request(&self) -> Option<Deadline> {
        let deadline = self.request_deadline;
        Timeout::Request.at(deadline.filter(|_| self.upload.awaits_client()))
    }

    fn idle(&self) -> Option<Deadline> {
        Timeout::Idle.at(Some(self.upload.progress.deadline(self.idle_timeout?)))
    }

    /// Whether all of the `directions` only wait for data, and may do so without a limit. TCP
    /// keepalive detects a client that has vanished.
    fn is_quiet(&self, directions: u8) -> bool {
        self.spares_quiet_streams && self.upload.progress.quiet.get() == directions
    }

    /// `timeout` after the last byte of the request; `None` until then.
    fn after_request(&self, timeout: Option<Duration>) -> Option<Instant> {
        Some(self.upload.completed.get()? + timeout?)
    }

    /// `timeout` after the upstream stopped reading the body. Such an upstream keeps the request
    /// from completing, so the timeouts that count from its last byte would never start.
    fn while_upstream_blocks(&self, timeout: Duration) -> Option<Instant> {
        let upload = self.upload;
        let is_blocked = upload.completed.get().is_none() && !upload.awaits_client();
        is_blocked.then(|| upload.progress.deadline(timeout))
    }
}

/// The earliest of `deadlines`. Of equal ones, the first wins.
#[inline]
pub(crate) fn earliest<const N: usize>(deadlines: [Option<Deadline>; N]) -> Option<Deadline> {
    let mut earliest: Option<Deadline> = None;
    for deadline in deadlines.into_iter().flatten() {
        if earliest.is_none_or(|earliest| deadline.at < earliest.at) {
            earliest = Some(deadline);
        }
    }
    earliest
}

/// Awaits `work`, or returns the timeout that expired first. `deadline` is evaluated at each poll.
pub(crate) fn within<F: Future + ?Sized>(
    timer: &mut Timer,
    deadline: impl Fn() -> Option<Deadline>,
    mut work: Pin<&mut F>,
) -> impl Future<Output = Result<F::Output, Timeout>> {
    poll_fn(move |cx| {
        if let Poll::Ready(output) = work.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        let elapsed = timer.poll_elapsed(cx, &|| deadline().map(|deadline| deadline.at));
        elapsed.map(|_| Err(deadline().expect("it has just elapsed").cause))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn earliest_deadline_names_the_cause() {
        let now = Instant::now();
        let after = |millis| Some(now + Duration::from_millis(millis));
        let deadline = || {
            earliest([
                Timeout::Drain.at(None),
                Timeout::Route.at(after(60_000)),
                Timeout::PerTry.at(after(1)),
                Timeout::Idle.at(after(1)),
            ])
        };
        let never = std::pin::pin!(std::future::pending::<()>());
        let result = within(&mut Timer::new(now), deadline, never).await;
        assert_eq!(result, Err(Timeout::PerTry));
    }
}
