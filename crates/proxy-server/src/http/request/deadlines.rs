//! What all tries of a request have in common, and how long they may take.
//!
//! Owns the limits. Who is blamed when one passes is the flow's to say.

use std::cell::Cell;
use std::time::Duration;

use proxy_config::compiled::Labels;
use tokio::time::Instant;

use super::upload::Standing;
use crate::cluster::{AttemptOutcome, ClientSession};
use crate::context::{Worker, WorkerListener};
use crate::http::filter::header_edits::Edits;
use crate::http::forward::affinity::Affinity;
use crate::http::forward::headers::{Additions, ConnectionOption};
use crate::http::reply::reason::ReplyReason;
use crate::net::proxy_protocol::AddressPair;
use crate::net::timer::earlier;
use crate::protocol::http1::{Framing, RequestHead};

/// Whoever calls by gRPC and waits less than this learns nothing about the endpoint: else anybody could
/// have sound ones ejected.
const CALLER_PATIENCE: Duration = Duration::from_secs(1);
/// An endpoint that breaks off within this time did not do so for want of the rest of a request: servers wait longer
/// for that.
const SERVER_PATIENCE: Duration = Duration::from_secs(1);

/// Why what was under way is cut: see [`Job::cut_at`].
pub(crate) const DRAINED: &str =
    "its listener, route or cluster is gone, and the drain time was over";

/// What does not change between the tries of one request.
#[derive(Debug)]
pub(crate) struct Job<'a> {
    pub(crate) worker: &'a Worker,
    pub(crate) slot: &'a WorkerListener,
    /// When the time of its cluster is over, once the config has it no more.
    pub(crate) gone: Option<&'a Cell<Option<Instant>>>,
    /// When its own time is over, once no route would take it any more.
    pub(crate) unrouted: Option<&'a Cell<Option<Instant>>>,
    /// What is sent; the client's own unless the config changes headers.
    pub(crate) head: &'a RequestHead,
    pub(crate) edits: Edits<'a>,
    pub(crate) affinity: Affinity,
    /// Which of the cluster's endpoints; `None`: any.
    pub(crate) subset: Option<&'a Labels>,
    pub(crate) additions: Additions<'a>,
    pub(crate) standing: &'a Standing,
    pub(crate) session: &'a ClientSession,
    /// The request has credentials that authenticate the connection that it is sent on.
    pub(crate) authenticates_connection: bool,
    /// Whose request it is, for upstreams that are told.
    pub(crate) between: AddressPair,
    /// What the client asks for its connection.
    pub(crate) asked: ConnectionOption,
    /// Whether the client waits for 100 Continue.
    pub(crate) expects_continue: bool,
    /// The route's time.
    pub(crate) timeout: Option<Duration>,
    /// `timeout` does not limit the response body.
    pub(crate) timeout_ends_at_head: bool,
    pub(crate) per_try_timeout: Option<Duration>,
    /// `None`: as long as it likes.
    pub(crate) stream_idle_timeout: Option<Duration>,
    /// A try that takes longer than the limit of one goes on: there may be another beside it.
    pub(crate) hedges: bool,
    /// When the request has to be here whole.
    pub(crate) arrives_by: Option<Instant>,
    /// When the request is over, whatever goes on.
    pub(crate) ends: Option<Instant>,
    /// The same, where its caller chose it.
    pub(crate) callers_end: Option<Instant>,
}

impl Job<'_> {
    /// When the route's time is over; but for its limit of all, not before the request has arrived
    /// whole.
    pub(crate) fn route_limit(&self) -> Option<Instant> {
        let timed = match (self.standing.finished.get(), self.timeout) {
            (Some(finished), Some(timeout)) => Some(finished + timeout),
            _ => None,
        };
        earlier(earlier(timed, self.ends), self.cut_at())
    }

    /// Until when it may wait for a connection, or for its next try. Nobody reads a body meanwhile, so it cannot
    /// arrive: the route's time counts from when the request came, or its last try with a connection ended.
    pub(crate) fn wait_limit(&self) -> Option<Instant> {
        let is_unread = self.standing.finished.get().is_none();
        let timeout = self.timeout.filter(|_| is_unread);
        let stalled = timeout.map(|timeout| self.standing.progress.deadline(timeout));
        earlier(self.route_limit(), stalled)
    }

    /// Why it ends, when [`Job::wait_limit`] has passed.
    pub(crate) fn waited_in_vain(&self) -> ReplyReason {
        match self.cut_at().is_some_and(|at| at <= Instant::now()) {
            true => ReplyReason::Drained,
            false => ReplyReason::ResponseTimeout,
        }
    }

    /// Whether it is over, whatever goes on. An upstream that is told a call's time may reset it at that very instant.
    pub(crate) fn has_ended(&self) -> bool {
        self.ends.is_some_and(|end| end <= Instant::now())
    }

    /// When the drain time is over, if the listener closed, or the route or the cluster is no more.
    pub(crate) fn cut_at(&self) -> Option<Instant> {
        let [gone, unrouted] = [self.gone, self.unrouted].map(|end| end.and_then(Cell::get));
        earlier(self.slot.drain_deadline(), earlier(gone, unrouted))
    }

    /// Begins its drain if no route in force takes a request like it, and calls that off if one does. One that leads
    /// elsewhere will do: to move traffic must not cut a download.
    #[cold]
    pub(crate) fn review(&self) {
        let Some(unrouted) = self.unrouted else {
            return;
        };
        let is_routed = self.edits.route_in(&self.slot.active().config).is_some();
        let drain = self.worker.routing().config.defaults.drain_timeout;
        let end = unrouted.get().or_else(|| Instant::now().checked_add(drain));
        unrouted.set(end.filter(|_| !is_routed));
    }

    /// When the client has had too long to send its request. An upstream that takes no more of it has other limits.
    fn arrival_limit(&self) -> Option<Instant> {
        self.arrives_by.filter(|_| self.standing.awaits_client())
    }

    /// Whether that has passed.
    pub(crate) fn is_overdue(&self) -> bool {
        let is_passed = |limit| limit <= Instant::now();
        self.arrival_limit().is_some_and(is_passed)
    }

    /// When a try that began then counts as slow, if the route says so.
    pub(crate) fn slow_from(&self, began: Instant) -> Option<Instant> {
        Some(self.standing.finished.get()?.max(began) + self.per_try_timeout?)
    }

    /// When a try that began then has no time left, if tries have a limit.
    pub(crate) fn try_limit(&self, began: Instant) -> Option<Instant> {
        let time = self.per_try_timeout.filter(|_| !self.hedges)?;
        // A large body goes in bursts, between which an upstream that reads on and on may seem to stand still.
        let held_back = || {
            self.held_back_for(time)
                .filter(|_| self.standing.kept.get())
        };
        self.slow_from(began).or_else(held_back)
    }

    /// When the route's time for a response head is over.
    pub(crate) fn answer_limit(&self) -> Option<Instant> {
        let held_back = self.timeout.and_then(|time| self.held_back_for(time));
        earlier(self.route_limit(), held_back)
    }

    /// When the upstream will have taken nothing of the body for so long. That keeps the body from arriving, and so
    /// the times that count from its last byte from running.
    fn held_back_for(&self, time: Duration) -> Option<Instant> {
        let standing = self.standing;
        let is_held_back = standing.finished.get().is_none() && !standing.awaits_client();
        is_held_back.then(|| standing.progress.deadline(time))
    }

    /// Whether it may be its caller's doing that a try that began then has no answer, but came to this.
    pub(crate) fn is_callers_fault(&self, seen: AttemptOutcome, began: Instant) -> bool {
        match seen {
            AttemptOutcome::LocalFailure => {
                self.standing.awaits_client() || self.is_cut_short(began)
            }
            // Who withholds a body, or sends it byte by byte, sees any server give up at last. Whose turn it was just
            // then does not matter: a slow client can choose that, too.
            AttemptOutcome::Broken => {
                self.standing.finished.get().is_none() && began.elapsed() >= SERVER_PATIENCE
            }
            AttemptOutcome::Status(_) => false,
        }
    }

    /// Whether an endpoint that was asked for a connection then has had enough time for it: most of the request's.
    pub(crate) fn has_waited_fairly(&self, since: Instant) -> bool {
        let is_drained = self.cut_at().is_some_and(|at| at <= Instant::now());
        let enough = CALLER_PATIENCE.min(since - self.edits.started);
        let had_enough = self.wait_limit().is_some_and(|end| end - since >= enough);
        had_enough && !is_drained && !self.is_cut_short(since)
    }

    /// Whether its time is over, and its caller left little of it to an endpoint that was turned to then: by a short
    /// deadline, or by taking most of the time for its body.
    fn is_cut_short(&self, began: Instant) -> bool {
        let Some(end) = self.ends.filter(|end| *end <= Instant::now()) else {
            return false;
        };
        let finished = self.standing.finished.get().unwrap_or(self.edits.started);
        let left = end.saturating_duration_since(finished.max(began));
        let is_chosen = self.callers_end == Some(end) || left < finished - self.edits.started;
        is_chosen && left < CALLER_PATIENCE
    }

    pub(crate) fn idle_limit(&self) -> Option<Instant> {
        let idle = self.stream_idle_timeout?;
        Some(self.standing.progress.deadline(idle))
    }

    /// Until when a try that began then may wait for its response head.
    pub(crate) fn head_limit(&self, began: Instant) -> Option<Instant> {
        let hard = earlier(self.answer_limit(), self.try_limit(began));
        earlier(hard, self.slow_limit())
    }

    /// When the route's time is over for a response whose head has arrived.
    pub(crate) fn route_body_limit(&self) -> Option<Instant> {
        match self.timeout_ends_at_head {
            true => earlier(self.ends, self.cut_at()),
            false => self.route_limit(),
        }
    }

    /// Until when a response body may flow.
    pub(crate) fn body_limit(&self) -> Option<Instant> {
        earlier(self.route_body_limit(), self.slow_limit())
    }

    /// Until when anything before the final response head may flow.
    pub(crate) fn relay_limit(&self) -> Option<Instant> {
        earlier(self.route_limit(), self.slow_limit())
    }

    /// When whoever is to move has stood still, or has taken, for too long.
    fn slow_limit(&self) -> Option<Instant> {
        earlier(self.arrival_limit(), self.idle_limit())
    }

    /// Whether the connection to the client stays after a response in this framing.
    pub(crate) fn connection(&self, framing: Framing) -> ConnectionOption {
        let ends = framing == Framing::UntilClose
            || self.standing.finished.get().is_none()
            || self.slot.is_draining();
        if ends {
            ConnectionOption::Close
        } else {
            self.asked
        }
    }
}
