//! The retries of one request: their count, their permit from the cluster's retry budget, and the
//! endpoints to avoid. `retry_policy` decides which failures are retriable at all.

use std::rc::Rc;
use std::time::Duration;

use http_head::Token;
use proxy_config::compiled::{BackOff, Labels, RetryPolicy};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::race::Race;
use super::request::UpstreamRequest;
use super::retry_policy::{
    AttemptFailure, RetrySafety, back_off, classify_response, is_idempotent, retry_after,
    should_retry,
};
use super::suspended::Suspended;
use crate::cluster::{InstanceWait, Pause, Permit, REDELIVERIES_MAX, Undelivered, Upstream};
use crate::http::request::context::RequestContext;
use crate::http::request::hops;
use crate::http::request::upload_state::UploadState;
use crate::protocol::message::ResponseHead;
use crate::stats::flags::ResponseFlag;

/// The retry state of one request, or of one attempt in a race.
#[derive(Debug)]
pub(super) struct RetryState<'a> {
    policy: &'a RetryPolicy,
    upstream: &'a Upstream,
    subset: Option<&'a Labels>,
    instance_name: Option<&'a str>,
    /// `None` for a mirror, which does not wait.
    wait: Option<InstanceWait>,
    is_idempotent: bool,
    /// How often the request has moved on without a retry.
    redeliveries: usize,
    /// The retries so far.
    pub(super) count: u32,
    /// How often it was sent again after a closed pooled connection may have delivered it.
    resends: u32,
    /// The request may have ended an HTTP/2 connection, or several have turned it away, so it shares
    /// no further one.
    pub(super) is_suspect: bool,
    /// The request was lost on a pooled connection. The other pooled ones may be dead as well.
    pub(super) needs_new_connection: bool,
    /// Why a retry that the policy asked for was denied.
    pub(super) denied: Option<ResponseFlag>,
    /// The endpoints that failed or were slow. Others are preferred.
    pub(super) failed: SmallVec<usize, 4>,
    /// The `Retry-After` of the last response.
    retry_after: Option<Duration>,
    /// Held from the decision to retry until that attempt has a response.
    retry_permit: Option<Permit>,
    /// Counts the request, over all its attempts, against the cluster's `limits.requests`.
    pub(super) request_permit: Option<Permit>,
    /// The race that the attempt is in, and its slot there.
    race: Option<(Rc<Race>, usize)>,
    /// The attempt that the next one continues.
    pub(super) suspended: Option<Box<Suspended>>,
    /// An attempt has been suspended, which happens once.
    pub(super) was_suspended: bool,
}

impl<'a> RetryState<'a> {
    pub(super) fn new(policy: &'a RetryPolicy, request: &UpstreamRequest<'a>) -> Self {
        Self {
            policy,
            upstream: request.upstream,
            subset: request.subset,
            instance_name: request.instance_name,
            wait: (!request.is_mirror).then(InstanceWait::default),
            is_idempotent: is_idempotent(&request.head.method),
            redeliveries: 0,
            count: 0,
            resends: 0,
            is_suspect: request.instance.is_some()
                && request.head.headers.contains_key(Token::XSkeinIsolate),
            needs_new_connection: false,
            denied: None,
            failed: SmallVec::new(),
            retry_after: None,
            retry_permit: None,
            request_permit: None,
            race: None,
            suspended: None,
            was_suspended: false,
        }
    }

    /// The state for the attempts at `upstream` after a pause. The request's permit moves to it.
    pub(super) fn after_pause<'b>(&mut self, upstream: &'b Upstream) -> RetryState<'b>
    where
        'a: 'b,
    {
        RetryState {
            upstream,
            redeliveries: 0,
            failed: SmallVec::new(),
            retry_permit: None,
            request_permit: self.request_permit.take(),
            race: None,
            suspended: None,
            ..*self
        }
    }

    /// Takes over from the result of [`Self::after_pause`], for another pause.
    pub(super) fn take_back(&mut self, other: RetryState<'_>) {
        self.catch_up(&other);
        self.needs_new_connection = other.needs_new_connection;
        self.request_permit = other.request_permit;
    }

    pub(super) fn has_retries_left(&self) -> bool {
        self.count + self.resends < self.policy.times
    }

    /// Whether the request may go to another endpoint, although it has been sent to a silent one.
    pub(super) fn may_leave_silent(&self, upload: &UploadState) -> bool {
        let is_repeatable = if self.is_idempotent {
            self.policy.times > 0 && self.redeliveries < REDELIVERIES_MAX
        } else {
            self.has_retries_left() && self.asks_for_retry(AttemptFailure::Reset, upload)
        };
        is_repeatable && upload.is_replayable.get()
    }

    /// Whether the request would go to another endpoint if it gave up its wait for a connection.
    pub(super) fn may_leave_unsent(&self, upload: &UploadState) -> bool {
        self.has_retries_left() && self.asks_for_retry(AttemptFailure::NotSent, upload)
    }

    /// Whether the attempt may move into a race. Like leaving a silent endpoint, that needs neither a
    /// retry nor the budget.
    pub(super) fn may_suspend(&self) -> bool {
        self.policy.times > 0 && !self.was_suspended && self.race.is_none()
    }

    #[cold]
    pub(super) fn suspend(&mut self, attempt: Suspended) {
        self.suspended = Some(Box::new(attempt));
        self.was_suspended = true;
    }

    /// Whether the policy allows a second attempt beside the next one.
    pub(super) fn allows_hedging(&self) -> bool {
        self.policy.hedge
            && self.policy.per_try_timeout.is_some()
            && self.has_retries_left()
            && (self.is_idempotent || self.policy.non_idempotent)
    }

    /// The state for the attempt in `slot` of a race. The retry permit and a suspended attempt move to it.
    pub(super) fn fork(&mut self, race: &Rc<Race>, slot: usize) -> Self {
        Self {
            denied: None,
            failed: SmallVec::new(),
            retry_after: None,
            retry_permit: self.retry_permit.take(),
            request_permit: None,
            race: Some((race.clone(), slot)),
            suspended: self.suspended.take(),
            ..*self
        }
    }

    /// Adopts what the fork `other` knows of the request's attempts.
    pub(super) fn catch_up(&mut self, other: &RetryState<'_>) {
        self.count = self.count.max(other.count);
        self.resends = self.resends.max(other.resends);
        self.is_suspect |= other.is_suspect;
    }

    /// Takes over the state of the attempt that decided a race.
    pub(super) fn merge(&mut self, attempt: Self) {
        self.catch_up(&attempt);
        self.denied = attempt.denied;
        self.retry_after = attempt.retry_after;
        self.retry_permit = attempt.retry_permit;
    }

    /// Makes later attempts prefer other endpoints.
    pub(super) fn avoid(&mut self, endpoint: usize) {
        if !self.failed.contains(&endpoint) {
            self.failed.push(endpoint);
        }
    }

    /// Whether the race has already counted this attempt against its endpoint, which happens once.
    pub(super) fn is_reported_slow(&self) -> bool {
        let race = self.race.as_ref();
        race.is_some_and(|(race, slot)| race.slots[*slot].get().is_reported_slow)
    }

    /// Records that the attempt has a connection.
    pub(super) fn note_connected(&self) {
        if let Some((race, slot)) = &self.race {
            race.note_connected(*slot);
        }
    }

    /// Whether to send the request again after a pooled connection turned out to be closed. This
    /// needs neither a retry condition nor the budget.
    ///
    /// A request that may have arrived is sent again only once, since it may be what killed the
    /// connection, and that uses up one of the policy's retries.
    pub(super) fn claim_resend(&mut self, failure: AttemptFailure, upload: &UploadState) -> bool {
        (failure == AttemptFailure::NotSent || self.has_retries_left())
            && self.claim_resend_if_safe(failure, upload)
    }

    fn claim_resend_if_safe(&mut self, failure: AttemptFailure, upload: &UploadState) -> bool {
        let is_safe = failure == AttemptFailure::NotSent || {
            let is_first = !std::mem::replace(&mut self.needs_new_connection, true);
            self.resends += u32::from(is_first && self.is_idempotent);
            is_first && self.is_idempotent
        };
        is_safe && upload.is_resendable.get()
    }

    /// Like [`RetryState::claim_resend`], but at most once, and always on a new connection.
    /// It needs no retry left: a hedge often takes the last, and would be lost for nothing.
    pub(super) fn claim_resend_once(
        &mut self,
        failure: AttemptFailure,
        upload: &UploadState,
    ) -> bool {
        let is_claimed = !self.needs_new_connection && self.claim_resend_if_safe(failure, upload);
        self.needs_new_connection = true;
        is_claimed
    }

    /// Whether to discard `response`, in favour of a retry or of the other attempt in a race.
    pub(super) fn discards(
        &mut self,
        response: &ResponseHead,
        context: &RequestContext<'_>,
    ) -> bool {
        // Every hop of a loop would multiply the retries.
        let failure = classify_response(self.policy, response)
            .filter(|_| !hops::reports_loop(&response.headers));
        let Some((race, slot)) = self.race.clone() else {
            return failure.is_some_and(|it| self.claim_after_response(it, response, context));
        };
        if race.should_yield(failure.is_some()) {
            self.retry_after = retry_after(self.policy, response);
            return true;
        }
        // The other attempt counts as a retry, too.
        self.count = self.count.max(race.retries.get());
        let retries = failure.is_some_and(|it| self.claim_after_response(it, response, context));
        if !retries {
            race.winner.set(Some(slot));
        }
        retries
    }

    /// Like [`RetryState::claim`], unless the response's `Retry-After` is beyond the deadline.
    fn claim_after_response(
        &mut self,
        failure: AttemptFailure,
        response: &ResponseHead,
        context: &RequestContext<'_>,
    ) -> bool {
        let delay = retry_after(self.policy, response);
        let is_too_late = delay.is_some_and(|delay| {
            // The back-off would start now.
            context.upload.progress.mark();
            let deadline = context.deadlines.before_attempt();
            deadline.is_some_and(|deadline| Instant::now() + delay >= deadline.at)
        });
        let is_claimed = !is_too_late && self.claim(failure, context.upload);
        self.retry_after = delay.filter(|_| is_claimed);
        is_claimed
    }

    /// Claims and counts a retry if the policy asks for one, it is safe, retries are left, and the
    /// cluster's budget has a permit.
    pub(super) fn claim(&mut self, failure: AttemptFailure, upload: &UploadState) -> bool {
        if self.claim_redelivery(failure, upload) {
            return true;
        }
        if !self.asks_for_retry(failure, upload) {
            return false;
        }
        let upstream = self.upstream;
        let counters = upstream.counters();
        if !self.has_retries_left() {
            counters.retry_limits_exceeded.increment();
            self.denied = Some(ResponseFlag::RetryLimitExceeded);
            return false;
        }
        self.retry_after = None;
        self.release_retry_permit();
        // A request that no endpoint has received adds no load by being sent.
        if failure != AttemptFailure::NotSent {
            self.retry_permit = upstream.shared.retry_permit(&upstream.cluster.limits);
            if self.retry_permit.is_none() && !self.was_dropped_by_removed(failure) {
                counters.retry_overflows.increment();
                self.denied = Some(ResponseFlag::UpstreamOverflow);
                return false;
            }
        }
        self.count += 1;
        counters.retries.increment();
        true
    }

    /// An endpoint that is stopped drops all its requests at once, which no budget covers. That cannot
    /// become a retry storm, because a removed endpoint gets no new requests.
    fn was_dropped_by_removed(&self, failure: AttemptFailure) -> bool {
        failure == AttemptFailure::Reset
            && (self.failed.last()).is_some_and(|last| self.upstream.is_removed(*last))
    }

    fn asks_for_retry(&self, failure: AttemptFailure, upload: &UploadState) -> bool {
        let safety = RetrySafety {
            idempotent: self.is_idempotent,
            body_buffered: match failure {
                AttemptFailure::NotSent | AttemptFailure::Refused => upload.is_resendable.get(),
                _ => upload.is_replayable.get(),
            },
        };
        should_retry(self.policy, failure, safety)
    }

    /// Whether the request moves on without using up a retry or the budget: from an instance that did
    /// not receive it, or from a machine that is silent.
    fn claim_redelivery(&mut self, failure: AttemptFailure, upload: &UploadState) -> bool {
        let is_unreached = || {
            failure == AttemptFailure::NotSent
                && self
                    .failed
                    .last()
                    .is_some_and(|last| self.upstream.is_suspect(*last))
                && self.asks_for_retry(failure, upload)
        };
        let is_claimed = if failure == AttemptFailure::Silent {
            self.resends += u32::from(!self.is_idempotent);
            upload.is_replayable.get()
        } else {
            (self.is_undelivered(failure, upload) || is_unreached()) && self.has_other_endpoint()
        };
        if is_claimed {
            self.redeliveries += 1;
            self.upstream.counters().retries.increment();
        }
        is_claimed
    }

    /// Whether `failure` leaves a call undelivered, with no other instance to offer it to.
    pub(super) fn is_refused_by_all(&self, failure: AttemptFailure, upload: &UploadState) -> bool {
        self.is_undelivered(failure, upload) && !self.has_other_endpoint()
    }

    /// Whether the call waits for an instance of its Service to return. That is no retry either.
    pub(super) fn claim_pause(&mut self, cause: Undelivered) -> Option<Pause> {
        let pause = (self.wait.as_mut()?).claim(self.upstream, cause, self.instance_name)?;
        self.release_retry_permit();
        Some(pause)
    }

    pub(super) fn has_paused(&self) -> bool {
        self.wait.is_some_and(InstanceWait::has_started)
    }

    fn is_undelivered(&self, failure: AttemptFailure, upload: &UploadState) -> bool {
        self.upstream.cluster.service.is_some()
            && matches!(failure, AttemptFailure::NotSent | AttemptFailure::Refused)
            && upload.is_resendable.get()
    }

    fn has_other_endpoint(&self) -> bool {
        let (upstream, failed) = (self.upstream, &self.failed);
        self.redeliveries < REDELIVERIES_MAX
            && match self.instance_name {
                Some(name) => {
                    (upstream.pick_named(name, failed)).is_some_and(|it| !failed.contains(&it))
                }
                None => (upstream.group(self.subset))
                    .is_some_and(|it| upstream.has_other_than(it, failed)),
            }
    }

    /// How long to wait before the next attempt.
    pub(super) fn delay(&self, context: &RequestContext<'_>) -> Duration {
        let rng = &mut *context.worker().rng();
        let Some(delay) = self.retry_after else {
            return back_off(self.policy.back_off, self.count.max(1), rng);
        };
        let deadline = context.deadlines.before_attempt();
        let remaining = deadline.map(|deadline| deadline.at - Instant::now());
        delay + back_off(BackOff::constant(jitter_max(delay, remaining)), 1, rng)
    }

    /// Returns the permit to the budget. A response body can take hours.
    pub(super) fn release_retry_permit(&mut self) {
        self.retry_permit = None;
    }

    /// Records that a response was relayed.
    pub(super) fn finish(&mut self) {
        if self.count > 0 && self.denied.is_none() {
            self.upstream.counters().retry_successes.increment();
        }
        self.release_retry_permit();
    }
}

/// The most that is added to a `Retry-After` of `delay`, so that retries do not arrive together:
/// half of it, as in Envoy, but at most half of the time that remains for the request afterwards.
fn jitter_max(delay: Duration, remaining: Option<Duration>) -> Duration {
    remaining.map_or(delay, |it| delay.min(it.saturating_sub(delay))) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_jitter_stays_within_the_remaining_time() {
        let jitter = |remaining: Option<u64>| {
            jitter_max(Duration::from_secs(10), remaining.map(Duration::from_secs)).as_secs()
        };
        assert_eq!(jitter(None), 5);
        assert_eq!(jitter(Some(60)), 5);
        assert_eq!(jitter(Some(12)), 1);
        assert_eq!(jitter(Some(5)), 0);
    }
}
