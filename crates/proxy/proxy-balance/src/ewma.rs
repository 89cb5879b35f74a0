//! Peak EWMA, as in Finagle and Linkerd: a moving average of response time that jumps to peaks
//! immediately and decays slowly.
//!
//! A failure without a response is no latency, or an outage would outlast its end by a minute. It
//! suspends the endpoint briefly instead.

use std::time::{Duration, Instant};

/// The decay time constant: a sample this old has weight 1/e. Linkerd's default.
const DECAY: Duration = Duration::from_secs(10);
/// The estimate when no endpoint has been measured yet. Linkerd's default.
const DEFAULT_LATENCY: Duration = Duration::from_millis(30);
/// The minimum estimate. At zero, in-flight requests would no longer affect the cost.
const FLOOR: Duration = Duration::from_micros(100);
/// The least time for which an attempt without a response suspends its endpoint. The most is [`DECAY`].
const SUSPENSION_MIN: Duration = Duration::from_secs(1);
/// The weight of one request in the failure rate. A healthy endpoint counts as failing after four
/// consecutive failures.
const FAILURE_ALPHA: f64 = 0.2;
/// Added to the estimate of a failing endpoint; larger than any real response time.
const FAILING_SECONDS: f64 = 1e6;

/// The estimate of one endpoint's time to the response headers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ewma {
    seconds: f64,
    updated_at: Instant,
    measured: bool,
    /// The moving average of the share of error responses.
    failure_rate: f64,
    /// Set from a failure without a response until the next response.
    suspended_until: Option<Instant>,
    /// Attempts that started earlier have measured an outage.
    counts_from: Option<Instant>,
}

impl Ewma {
    /// Creates the estimate for a new endpoint as the mean of the measured `others` in its cluster.
    /// A lower one would attract too much traffic.
    pub fn new<'a>(others: impl IntoIterator<Item = &'a Self>, now: Instant) -> Self {
        let measured = others.into_iter().filter(|other| other.measured);
        let (sum, count) = measured.fold((0.0, 0_u32), |(sum, count), other| {
            (sum + other.seconds, count + 1)
        });
        let seconds = if count == 0 {
            DEFAULT_LATENCY.as_secs_f64()
        } else {
            sum / f64::from(count)
        };
        Self {
            seconds,
            updated_at: now,
            measured: false,
            failure_rate: 0.0,
            suspended_until: None,
            counts_from: None,
        }
    }

    /// The same estimate, which the attempts that started before `now` no longer change.
    #[must_use]
    pub fn ignoring_before(self, now: Instant) -> Self {
        Self {
            counts_from: Some(now),
            ..self
        }
    }

    fn counts(&self, took: Duration, now: Instant) -> bool {
        self.counts_from
            .is_none_or(|from| took <= now.saturating_duration_since(from))
    }

    /// Records a response after `took`. A sample above the estimate replaces it.
    pub fn observe(&mut self, took: Duration, now: Instant) {
        if self.counts(took, now) {
            self.record(took, false, now);
        }
    }

    fn record(&mut self, took: Duration, failed: bool, now: Instant) {
        self.failure_rate = self.failure_rate(now);
        self.failure_rate += FAILURE_ALPHA * (f64::from(u8::from(failed)) - self.failure_rate);
        let took = took.as_secs_f64();
        let old = self.decay_factor(now);
        self.seconds = if took >= self.seconds || !self.measured {
            took
        } else {
            self.seconds * old + took * (1.0 - old)
        };
        self.updated_at = now;
        self.measured = true;
        self.suspended_until = None;
    }

    /// Records an attempt that failed after `took` without a response. The endpoint ranks last for
    /// about as long again, or until it responds.
    pub fn fail(&mut self, took: Duration, now: Instant) {
        if self.counts(took, now) {
            let until = now + took.clamp(SUSPENSION_MIN, DECAY);
            self.suspended_until = self.suspended_until.max(Some(until));
        }
    }

    /// Like [`Self::fail`], for a request that the endpoint accepted and then dropped. If that follows
    /// a suspension, the next one is the longest: each further test could lose a request.
    pub fn fail_after_delivery(&mut self, took: Duration, now: Instant) {
        let is_repeated = self
            .suspended_until
            .is_some_and(|until| until + took <= now);
        if is_repeated && self.counts(took, now) {
            // This restarts the decay, which would otherwise make it the fastest endpoint for good.
            self.observe_error(Duration::ZERO, now);
            self.suspended_until = Some(now + DECAY);
        }
        self.fail(took, now);
    }

    /// Records an error response after `took`. It never lowers the estimate. A single error does
    /// not raise it either, since the request may be to blame.
    pub fn observe_error(&mut self, took: Duration, now: Instant) {
        if self.counts(took, now) {
            self.record(took.max(Duration::from_secs_f64(self.seconds)), true, now);
        }
    }

    /// The estimate in seconds.
    ///
    /// It decays while the endpoint is idle, so that a slow endpoint is retried. It does not decay
    /// with requests in flight, or a hung endpoint would look better and better. An endpoint that
    /// mostly fails ranks last for a few seconds, since it would otherwise be the least loaded.
    pub fn seconds(&self, now: Instant, idle: bool) -> f64 {
        let seconds = if idle {
            self.seconds * self.decay_factor(now)
        } else {
            self.seconds
        };
        // One request at a time tests an endpoint that may hang. That rule ends too, because what is
        // in flight may be a stream.
        let extension = if idle { Duration::ZERO } else { DECAY };
        let is_suspended = self
            .suspended_until
            .is_some_and(|until| now < until + extension);
        let is_failing = is_suspended || self.failure_rate(now) > 0.5;
        seconds.max(FLOOR.as_secs_f64()) + if is_failing { FAILING_SECONDS } else { 0.0 }
    }

    /// The failure rate, which decays like the latency.
    fn failure_rate(&self, now: Instant) -> f64 {
        self.failure_rate * self.decay_factor(now)
    }

    fn decay_factor(&self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.updated_at);
        (-elapsed.as_secs_f64() / DECAY.as_secs_f64()).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn near(ewma: &Ewma, now: Instant, idle: bool, millis: f64) {
        let seconds = ewma.seconds(now, idle);
        assert!((seconds * 1e3 - millis).abs() < 0.01, "{seconds} {millis}");
    }

    #[test]
    fn an_endpoint_that_drops_every_request_gets_few_on_a_quiet_site() {
        for (interval, lost_max) in [(100 * MS, 3), (1200 * MS, 13), (15_000 * MS, 51)] {
            let mut now = Instant::now();
            let mut working = Ewma::new([], now);
            working.observe(20 * MS, now);
            let (mut broken, mut lost) = (working, 0);
            for _ in 0..100 {
                now += interval;
                if broken.seconds(now, true) <= working.seconds(now, true) {
                    broken.fail_after_delivery(MS, now + MS);
                    lost += 1;
                } else {
                    working.observe(20 * MS, now);
                }
            }
            assert!((1..=lost_max).contains(&lost), "{lost} at {interval:?}");
            assert!(broken.seconds(now + MS + DECAY, true) < 0.020);
        }
    }

    #[test]
    fn peaks_apply_immediately_and_decay_slowly() {
        let start = Instant::now();
        let mut ewma = Ewma::new([], start);
        near(&ewma, start, false, 30.0);
        ewma.observe(5 * MS, start);
        near(&ewma, start, false, 5.0);
        ewma.observe(100 * MS, start);
        near(&ewma, start, false, 100.0);
        let later = start + DECAY;
        ewma.observe(5 * MS, later);
        let e = std::f64::consts::E;
        near(&ewma, later, false, 100.0 / e + 5.0 * (1.0 - 1.0 / e));
    }

    #[test]
    fn the_estimate_decays_only_while_idle_and_has_a_floor() {
        let start = Instant::now();
        let mut ewma = Ewma::new([], start);
        ewma.observe(100 * MS, start);
        let later = start + DECAY;
        near(&ewma, later, true, 100.0 / std::f64::consts::E);
        near(&ewma, later, false, 100.0);
        near(&ewma, start + 100 * DECAY, true, 0.1);
    }

    #[test]
    fn a_new_endpoint_starts_at_the_mean_of_the_others() {
        let start = Instant::now();
        let measured = |millis: u32| {
            let mut ewma = Ewma::new([], start);
            ewma.observe(millis * MS, start);
            ewma
        };
        let others = [measured(200), measured(100), Ewma::new([], start)];
        near(&Ewma::new(&others, start), start, true, 150.0);
    }

    #[test]
    fn a_mostly_failing_endpoint_ranks_last_for_a_while() {
        let start = Instant::now();
        let mut ewma = Ewma::new([], start);
        ewma.observe(50 * MS, start);
        for _ in 0..3 {
            ewma.observe_error(MS, start);
            near(&ewma, start, false, 50.0);
        }
        ewma.observe_error(MS, start);
        assert!(ewma.seconds(start, false) > FAILING_SECONDS);
        near(&ewma, start + DECAY / 4, false, 50.0);
        for _ in 0..20 {
            ewma.observe_error(MS, start);
        }
        assert!(ewma.seconds(start + DECAY / 2, true) > FAILING_SECONDS);
        // One success after the decay clears the failing state.
        ewma.observe(50 * MS, start + DECAY / 2);
        assert!(ewma.seconds(start + DECAY / 2, true) < FAILING_SECONDS);
    }

    #[test]
    fn a_failure_suspends_the_endpoint_and_leaves_no_trace() {
        for (took, suspension) in [
            (MS, SUSPENSION_MIN),
            (3000 * MS, 3000 * MS),
            (9 * DECAY, DECAY),
        ] {
            let start = Instant::now();
            let mut ewma = Ewma::new([], start);
            ewma.observe(5 * MS, start);
            let before = ewma;
            (0..20).for_each(|_| ewma.fail(took, start));
            let end = start + suspension;
            assert!(ewma.seconds(start + suspension / 2, true) > FAILING_SECONDS);
            assert!(ewma.seconds(end, true) < 0.005);
            assert!(ewma.seconds(end, false) > FAILING_SECONDS);
            near(&ewma, end + DECAY, false, 5.0);
            ewma.observe(5 * MS, start);
            assert_eq!(ewma, before);
        }
    }

    #[test]
    fn the_requests_that_one_crash_drops_suspend_an_endpoint_only_briefly() {
        let start = Instant::now();
        let mut ewma = Ewma::new([], start);
        (0..20).for_each(|_| ewma.fail_after_delivery(MS, start));
        assert!(ewma.seconds(start + SUSPENSION_MIN, true) < FAILING_SECONDS);
    }

    #[test]
    fn attempts_from_before_an_outage_ended_do_not_count() {
        let start = Instant::now();
        let mut ewma = Ewma::new([], start).ignoring_before(start);
        let (before, now) = (ewma, start + 5 * MS);
        ewma.observe(6 * MS, now);
        ewma.observe_error(6 * MS, now);
        ewma.fail(6 * MS, now);
        assert_eq!(ewma, before);
        ewma.observe(5 * MS, now);
        near(&ewma, now, false, 5.0);
    }
}
