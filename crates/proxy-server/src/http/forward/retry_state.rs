//! The retries of one request: how many there were, and whether there is another.
//!
//! Owns the count and the place in the cluster's budget. Whether a failure allows another try at all is
//! `retry`'s rule.

use std::rc::Rc;
use std::time::Duration;

use proxy_config::compiled::{BackOff, RetryPolicy};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::hedge::Race;
use super::retry_policy::{
    AttemptFailure, RetrySafety, back_off, classify_response, retry_after, should_retry,
};
use crate::cluster::{Permit, Upstream};
use crate::http::request::deadlines::Job;
use crate::http::request::upload::Standing;
use crate::protocol::http1::ResponseHead;
use crate::stats::flags::ResponseFlag;

/// The retries of one request.
#[derive(Debug)]
pub(crate) struct Retries<'a> {
    pub(crate) policy: &'a RetryPolicy,
    pub(crate) upstream: &'a Rc<Upstream>,
    idempotent: bool,
    pub(crate) made: u32,
    /// It was sent on an idle connection that ended without an answer. The others may be as dead.
    pub(crate) was_lost: bool,
    /// Why there was no other try where one was wanted.
    pub(crate) denied: Option<ResponseFlag>,
    /// The endpoints that it failed at: others are asked first.
    pub(crate) failed: SmallVec<[usize; 4]>,
    /// How long the last answer asks to wait.
    after: Option<Duration>,
    /// A place in the cluster's budget, from the decision to the end of the try.
    permit: Option<Permit>,
    /// Counts the request, over all its attempts, against the cluster's `limits.requests`.
    pub(crate) request_permit: Option<Permit>,
    /// Where there is another try at the same time: what they know of each other, and this one's number.
    race: Option<(Rc<Race>, usize)>,
}

impl<'a> Retries<'a> {
    pub(crate) fn new(
        policy: &'a RetryPolicy,
        upstream: &'a Rc<Upstream>,
        idempotent: bool,
    ) -> Self {
        Self {
            policy,
            upstream,
            idempotent,
            made: 0,
            was_lost: false,
            denied: None,
            failed: SmallVec::new(),
            after: None,
            permit: None,
            request_permit: None,
            race: None,
        }
    }

    /// Whether a second try may go out beside the next one.
    pub(crate) fn may_race(&self, job: &Job<'_>) -> bool {
        self.policy.hedge
            && self.made < self.policy.times
            && (self.idempotent || self.policy.non_idempotent)
            && job.per_try_timeout.is_some()
            && job.additions.switching.is_none()
            && !job.expects_continue
    }

    /// Those of one of several tries at a time. The place in the budget that is held goes with it.
    pub(crate) fn beside(&mut self, race: &Rc<Race>, number: usize) -> Self {
        Self {
            policy: self.policy,
            upstream: self.upstream,
            idempotent: self.idempotent,
            made: self.made,
            was_lost: self.was_lost,
            denied: None,
            failed: SmallVec::new(),
            after: None,
            permit: self.permit.take(),
            request_permit: None,
            race: Some((race.clone(), number)),
        }
    }

    /// Takes over what one of several tries came to.
    pub(crate) fn take_over(&mut self, tried: Self) {
        self.made = self.made.max(tried.made);
        self.denied = tried.denied;
        self.after = tried.after;
        self.permit = tried.permit;
    }

    /// Notes that the request failed at this endpoint, or takes long there.
    pub(crate) fn fail_at(&mut self, endpoint: usize) {
        if !self.failed.contains(&endpoint) {
            self.failed.push(endpoint);
        }
    }

    /// Whether it was told already that this try's endpoint is slow: one request counts against it
    /// once.
    pub(crate) fn is_told_slow(&self) -> bool {
        let race = self.race.as_ref();
        race.is_some_and(|(race, number)| race.entrants[*number].get().is_told_slow)
    }

    /// Notes that this try has a connection now.
    pub(crate) fn note_sent(&self) {
        if let Some((race, number)) = &self.race {
            race.note_sent(*number);
        }
    }

    /// Decides for sending the request again, after an idle connection turned out to be closed; that is no retry. What
    /// may have arrived goes again only once, for it may be what ended the connection, and not where retries are off.
    pub(crate) fn resend(&mut self, failure: AttemptFailure, standing: &Standing) -> bool {
        let is_harmless = failure == AttemptFailure::NotSent || {
            let is_first = !std::mem::replace(&mut self.was_lost, true);
            is_first && self.idempotent && self.policy.times > 0
        };
        is_harmless && standing.kept.get()
    }

    /// As [`Retries::resend`], once, and on a new connection.
    pub(crate) fn resend_anew(&mut self, failure: AttemptFailure, standing: &Standing) -> bool {
        let goes = !self.was_lost && self.resend(failure, standing);
        self.was_lost = true;
        goes
    }

    /// As [`Retries::claim`], after an answer. It is relayed if it asks to wait for longer than there
    /// is time.
    pub(crate) fn claim_answer(&mut self, answer: &ResponseHead, job: &Job<'_>) -> bool {
        let failure = classify_response(self.policy, answer);
        if let Some((race, number)) = self.race.clone() {
            if race.leaves(failure.is_some()) {
                self.after = retry_after(self.policy, answer);
                return true;
            }
            // The other one was a retry, too.
            self.made = self.made.max(race.made.get());
            if !failure.is_some_and(|failure| self.claim_after(failure, answer, job)) {
                race.win(number);
                return false;
            }
            return true;
        }
        failure.is_some_and(|failure| self.claim_after(failure, answer, job))
    }

    fn claim_after(
        &mut self,
        failure: AttemptFailure,
        answer: &ResponseHead,
        job: &Job<'_>,
    ) -> bool {
        let after = retry_after(self.policy, answer);
        let late = after.is_some_and(|after| {
            // The wait would begin now.
            job.standing.progress.mark();
            let limit = job.wait_limit();
            limit.is_some_and(|limit| Instant::now() + after >= limit)
        });
        let claimed = !late && self.claim(failure, job.standing);
        self.after = after.filter(|_| claimed);
        claimed
    }

    /// Decides for another try: the policy wants it, it is safe, tries are left and the budget has
    /// room. Counts it as begun.
    pub(crate) fn claim(&mut self, failure: AttemptFailure, standing: &Standing) -> bool {
        let request = RetrySafety {
            idempotent: self.idempotent,
            body_buffered: standing.kept.get(),
        };
        if !should_retry(self.policy, failure, request) {
            return false;
        }
        let counters = self.upstream.counters();
        if self.made >= self.policy.times {
            counters.retry_limits_exceeded.increment();
            self.denied = Some(ResponseFlag::RetryLimitExceeded);
            return false;
        }
        self.after = None;
        self.permit = None;
        self.permit = self
            .upstream
            .shared
            .retry_permit(&self.upstream.cluster.limits);
        if self.permit.is_none() {
            counters.retry_overflows.increment();
            self.denied = Some(ResponseFlag::UpstreamOverflow);
            return false;
        }
        self.made += 1;
        counters.retries.increment();
        true
    }

    /// How long to wait before the next try.
    pub(crate) fn pause(&self, job: &Job<'_>) -> Duration {
        let (least, pauses, retry) = match self.after {
            Some(after) => {
                let left = job.wait_limit().map(|limit| limit - Instant::now());
                (after, BackOff::constant(spread(after, left)), 1)
            }
            None => (Duration::ZERO, self.policy.back_off, self.made.max(1)),
        };
        least + back_off(pauses, retry, &mut *job.worker.rng())
    }

    /// Gives the place in the budget back, for what goes on for long.
    pub(crate) fn release(&mut self) {
        self.permit = None;
    }

    /// Notes that there is an answer that is not tried again.
    pub(crate) fn end(&mut self) {
        if self.made > 0 && self.denied.is_none() {
            self.upstream.counters().retry_successes.increment();
        }
        self.permit = None;
    }
}

/// How much longer than it is asked to a retry may wait, so that not all come at the same instant: a half (as in
/// Envoy), but no more than half of what is `left` of the request's time by then.
fn spread(after: Duration, left: Option<Duration>) -> Duration {
    left.map_or(after, |left| after.min(left.saturating_sub(after))) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_that_is_asked_for_is_not_drawn_out_beyond_the_time_that_is_left() {
        let spread = |left: Option<u64>| {
            spread(Duration::from_secs(10), left.map(Duration::from_secs)).as_secs()
        };
        assert_eq!(spread(None), 5);
        assert_eq!(spread(Some(60)), 5);
        assert_eq!(spread(Some(12)), 1);
        assert_eq!(spread(Some(5)), 0);
    }
}
