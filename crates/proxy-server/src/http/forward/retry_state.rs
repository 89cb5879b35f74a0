//! The retries of one request: their count, their permit from the cluster's retry budget, and the
//! endpoints to avoid. `retry_policy` decides which failures are retriable at all.

use std::rc::Rc;
use std::time::Duration;

use proxy_config::compiled::{BackOff, Labels, RetryPolicy};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::race::Race;
use super::request::UpstreamRequest;
use super::retry_policy::{
    AttemptFailure, RetrySafety, back_off, classify_response, is_idempotent, retry_after,
    should_retry,
};
use crate::cluster::{Permit, REDELIVERIES_MAX, Upstream};
use crate::http::request::context::RequestContext;
use crate::http::request::upload_state::UploadState;
use crate::protocol::message::ResponseHead;
use crate::stats::flags::ResponseFlag;

/// The retry state of one request, or of one attempt in a race.
#[derive(Debug)]
pub(super) struct RetryState<'a> {
    policy: &'a RetryPolicy,
    upstream: &'a Upstream,
    subset: Option<&'a Labels>,
    is_idempotent: bool,
    /// How often the call has moved on from an instance that did not receive it.
    redeliveries: usize,
    /// The retries so far.
    pub(super) count: u32,
    /// The request was lost on a pooled connection. The other pooled ones may be dead as well.
    pub(super) needs_new_connection: bool,
    /// Why a retry that the policy asked for was denied.
    pub(super) denied: Option<ResponseFlag>,
    /// The endpoints that failed or were slow. Others are preferred.
    pub(super) failed: SmallVec<[usize; 4]>,
    /// The `Retry-After` of the last response.
    retry_after: Option<Duration>,
    /// Held from the decision to retry until that attempt has a response.
    retry_permit: Option<Permit>,
    /// Counts the request, over all its attempts, against the cluster's `limits.requests`.
    pub(super) request_permit: Option<Permit>,
    /// The race that the attempt is in, and its slot there.
    race: Option<(Rc<Race>, usize)>,
}

impl<'a> RetryState<'a> {
    pub(super) fn new(policy: &'a RetryPolicy, request: &UpstreamRequest<'a>) -> Self {
        Self {
            policy,
            upstream: request.upstream,
            subset: request.subset,
            is_idempotent: is_idempotent(&request.head.method),
            redeliveries: 0,
            count: 0,
            needs_new_connection: false,
            denied: None,
            failed: SmallVec::new(),
            retry_after: None,
            retry_permit: None,
            request_permit: None,
            race: None,
        }
    }

    pub(super) fn has_retries_left(&self) -> bool {
        self.count < self.policy.times
    }

    /// Whether the policy allows a second attempt beside the next one.
    pub(super) fn allows_hedging(&self) -> bool {
        self.policy.hedge
            && self.policy.per_try_timeout.is_some()
            && self.has_retries_left()
            && (self.is_idempotent || self.policy.non_idempotent)
    }

    /// The state for the attempt in `slot` of a race. The retry permit moves to it.
    pub(super) fn fork(&mut self, race: &Rc<Race>, slot: usize) -> Self {
        Self {
            denied: None,
            failed: SmallVec::new(),
            retry_after: None,
            retry_permit: self.retry_permit.take(),
            request_permit: None,
            race: Some((race.clone(), slot)),
            ..*self
        }
    }

    /// Takes over the state of the attempt that decided a race.
    pub(super) fn merge(&mut self, attempt: Self) {
        self.count = self.count.max(attempt.count);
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
    /// does not count as a retry.
    ///
    /// A request that may have arrived is sent again only once, since it may be what killed the
    /// connection, and not at all if retries are disabled.
    pub(super) fn claim_resend(&mut self, failure: AttemptFailure, upload: &UploadState) -> bool {
        let is_safe = failure == AttemptFailure::NotSent || {
            let is_first = !std::mem::replace(&mut self.needs_new_connection, true);
            is_first && self.is_idempotent && self.policy.times > 0
        };
        is_safe && upload.is_replayable.get()
    }

    /// Like [`RetryState::claim_resend`], but at most once, and always on a new connection.
    pub(super) fn claim_resend_once(
        &mut self,
        failure: AttemptFailure,
        upload: &UploadState,
    ) -> bool {
        let is_claimed = !self.needs_new_connection && self.claim_resend(failure, upload);
        self.needs_new_connection = true;
        is_claimed
    }

    /// Whether to discard `response`, in favour of a retry or of the other attempt in a race.
    pub(super) fn discards(
        &mut self,
        response: &ResponseHead,
        context: &RequestContext<'_>,
    ) -> bool {
        let failure = classify_response(self.policy, response);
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
        let safety = RetrySafety {
            idempotent: self.is_idempotent,
            body_buffered: upload.is_replayable.get(),
        };
        if !should_retry(self.policy, failure, safety) {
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
        self.retry_permit = upstream.shared.retry_permit(&upstream.cluster.limits);
        if self.retry_permit.is_none() {
            counters.retry_overflows.increment();
            self.denied = Some(ResponseFlag::UpstreamOverflow);
            return false;
        }
        self.count += 1;
        counters.retries.increment();
        true
    }

    /// Whether to offer a call that no instance has received to another instance of its Service.
    /// That adds no load, so neither the policy nor the budget applies.
    fn claim_redelivery(&mut self, failure: AttemptFailure, upload: &UploadState) -> bool {
        let upstream = self.upstream;
        let has_other = |group| upstream.has_other_than(group, &self.failed);
        let is_claimed = upstream.cluster.service.is_some()
            && matches!(failure, AttemptFailure::NotSent | AttemptFailure::Refused)
            && upload.is_replayable.get()
            && self.redeliveries < REDELIVERIES_MAX
            && upstream.group(self.subset).is_some_and(has_other);
        if is_claimed {
            self.redeliveries += 1;
            upstream.counters().retries.increment();
        }
        is_claimed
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
