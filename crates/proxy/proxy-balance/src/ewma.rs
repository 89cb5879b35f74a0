//! Peak EWMA, as in Finagle and Linkerd: a moving average of response time that jumps to peaks
//! immediately and decays slowly.
//!
//! An outage is not latency, or it would outlast its end by a minute. Instead, the endpoint is
//! suspended, one request then tests it, and that response replaces the estimate. Each test that loses
//! its request lengthens the suspension: in time for a busy site, and in picks for a quiet one.

use std::time::{Duration, Instant};

/// The decay time constant: a sample this old has weight 1/e. Linkerd's default.
const DECAY: Duration = Duration::from_secs(10);
/// The estimate when no endpoint has been measured yet. Linkerd's default.
const DEFAULT_LATENCY: Duration = Duration::from_millis(30);
/// The minimum estimate. At zero, in-flight requests would no longer affect the cost.
const FLOOR: Duration = Duration::from_micros(100);
/// The least time for which an attempt without a response suspends its endpoint.
const SUSPENSION_MIN: Duration = Duration::from_secs(1);
/// The longest suspension, which an outage reaches after two minutes.
const SUSPENSION_MAX: Duration = Duration::from_secs(60);
/// How many picks pass over an endpoint after it has lost a request, a test, and any further test.
const SKIPS: [u8; 3] = [4, 24, 64];
/// A response that exceeds the estimate by more than this is a stall.
const STALL: Duration = Duration::from_secs(1);
/// A stall is an outage, unless it follows another before the endpoint has worked for this long.
const STALL_MEMORY: Duration = Duration::from_secs(30);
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
    /// Set from a failure without a response, or a stall, until the next response.
    outage: Option<Outage>,
    stalled_at: Option<Instant>,
    /// Attempts that started earlier have measured an outage.
    counts_from: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Outage {
    since: Instant,
    /// The suspension lasts until then, and until `skips` further picks have passed over the endpoint.
    until: Instant,
    skips: u8,
    lost_tests: u8,
    /// When a pick last found the endpoint idle, which is when any test in flight started.
    idle_at: Instant,
}

impl Outage {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            until: now,
            skips: 0,
            lost_tests: 0,
            idle_at: now,
        }
    }

    /// The suspension after a test that is lost at `failed_at`: half of the outage so far.
    fn back_off(&self, failed_at: Instant) -> Duration {
        (failed_at.saturating_duration_since(self.since) / 2).clamp(DECAY, SUSPENSION_MAX)
    }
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
            outage: None,
            stalled_at: None,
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

    /// Records a response after `took`. A sample above the estimate replaces it, unless it is a
    /// single stall.
    pub fn observe(&mut self, took: Duration, now: Instant) {
        if self.counts(took, now) {
            self.record(took, false, now);
        }
    }

    fn record(&mut self, took: Duration, failed: bool, now: Instant) {
        self.failure_rate = self.failure_rate(now);
        self.failure_rate += FAILURE_ALPHA * (f64::from(u8::from(failed)) - self.failure_rate);
        let old = self.decay_factor(now);
        self.updated_at = now;
        let took = took.as_secs_f64();
        if took <= self.seconds + STALL.as_secs_f64() {
            self.stalled_at.take_if(|at| *at + STALL_MEMORY <= now);
        } else if self.stalled_at.replace(now).is_none() {
            // The application may have paused, and then the other attempts in flight are late too.
            self.counts_from = Some(now);
            self.outage = Some(Outage::new(now));
            return;
        }
        let has_returned = self.outage.take().is_some();
        self.seconds = if took >= self.seconds || has_returned || !self.measured {
            took
        } else {
            self.seconds * old + took * (1.0 - old)
        };
        self.measured = true;
    }

    fn outage_at(&mut self, now: Instant) -> &mut Outage {
        self.failure_rate = self.failure_rate(now);
        self.updated_at = now;
        self.outage.get_or_insert_with(|| Outage::new(now))
    }

    /// Records a failed connect. Its request can go elsewhere, so the suspension does not grow.
    pub fn fail_to_connect(&mut self, now: Instant) {
        let outage = self.outage_at(now);
        outage.until = outage.until.max(now + SUSPENSION_MIN);
    }

    /// Records a request that the endpoint dropped or left without a response for `took`.
    pub fn fail(&mut self, took: Duration, now: Instant) {
        if !self.counts(took, now) {
            return;
        }
        // The requests that one crash drops count once.
        let was_test = self.outage.is_some_and(|it| it.until + took <= now);
        let outage = self.outage_at(now);
        if was_test {
            outage.lost_tests = outage.lost_tests.saturating_add(1);
            outage.until = now + outage.back_off(now);
        }
        outage.until = outage.until.max(now + took.clamp(SUSPENSION_MIN, DECAY));
        outage.skips = SKIPS[usize::from(outage.lost_tests).min(SKIPS.len() - 1)];
    }

    /// The estimate after a pick has compared the endpoint with another, if that changes it.
    #[must_use]
    pub fn after_comparison(&self, now: Instant, idle: bool) -> Option<Self> {
        let mut outage = self.outage?;
        outage.skips = outage.skips.saturating_sub(1);
        if idle {
            outage.idle_at = now;
        }
        Some(Self {
            outage: Some(outage),
            ..*self
        })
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
        let (seconds, is_suspended) = match &self.outage {
            // If all are suspended, the one that failed longest ago ranks first.
            Some(outage) if self.is_suspended(outage, now, idle) => (self.decay_factor(now), true),
            // Its test is due.
            Some(_) if idle => (0.0, false),
            None if idle => (self.seconds * self.decay_factor(now), false),
            _ => (self.seconds, false),
        };
        let is_failing = is_suspended || self.failure_rate(now) > 0.5;
        seconds.max(FLOOR.as_secs_f64()) + if is_failing { FAILING_SECONDS } else { 0.0 }
    }

    fn is_suspended(&self, outage: &Outage, now: Instant, idle: bool) -> bool {
        // One request at a time tests an endpoint that may hang. That rule ends too, because what is
        // in flight may be a stream.
        let test_ends = || outage.until.max(outage.idle_at) + outage.back_off(self.updated_at);
        outage.skips > 0 || now < outage.until || (!idle && now < test_ends())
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

    /// Makes the picks that pass over an endpoint after its first failure.
    fn skip(ewma: &mut Ewma, now: Instant) {
        for _ in 0..SKIPS[0] {
            *ewma = ewma.after_comparison(now, true).unwrap();
        }
    }

    /// Two endpoints that have responded after 20 ms, and a client that sends one request at a time.
    struct Site {
        now: Instant,
        working: Ewma,
        other: Ewma,
    }

    impl Site {
        fn new() -> Self {
            let now = Instant::now();
            let mut working = Ewma::new([], now);
            working.observe(20 * MS, now);
            Self {
                now,
                working,
                other: working,
            }
        }

        /// Returns how many of the requests went to `other`, where each ends with `end` after `took`.
        fn send(
            &mut self,
            count: u32,
            interval: Duration,
            took: Duration,
            end: fn(&mut Ewma, Duration, Instant),
        ) -> u32 {
            let mut picks = 0;
            for _ in 0..count {
                self.now += interval;
                let now = self.now;
                let is_picked = self.other.seconds(now, true) <= self.working.seconds(now, true);
                self.other = self.other.after_comparison(now, true).unwrap_or(self.other);
                if is_picked {
                    self.now += took;
                    end(&mut self.other, took, self.now);
                    picks += 1;
                } else {
                    self.working.observe(20 * MS, now);
                }
            }
            picks
        }
    }

    #[test]
    fn an_endpoint_that_drops_or_ignores_every_request_gets_few_on_a_quiet_site() {
        for (interval, lost_max) in [(100 * MS, 2), (1200 * MS, 4), (15_000 * MS, 4)] {
            for took in [MS, 500 * MS, 30_000 * MS] {
                let lost = Site::new().send(100, interval, took, Ewma::fail);
                assert!((1..=lost_max).contains(&lost), "{lost} at {interval:?}");
            }
        }
    }

    #[test]
    fn a_long_outage_costs_a_busy_site_one_request_a_minute() {
        let mut site = Site::new();
        assert!(site.send(12_000, 10 * MS, MS, Ewma::fail) <= 8);
        site.send(12_000, 10 * MS, MS, Ewma::fail);
        let lost = site.send(60_000, 10 * MS, MS, Ewma::fail);
        assert!((9..=10).contains(&lost), "{lost}");
    }

    #[test]
    fn the_first_test_after_an_outage_restores_the_endpoint() {
        for (interval, failing, recovery) in [
            (10 * MS, 1, 100),
            (10 * MS, 4000, 2000),
            (10 * MS, 100_000, 6000),
            (15_000 * MS, 1000, 64),
        ] {
            let mut site = Site::new();
            site.send(failing, interval, MS, Ewma::fail);
            assert!(site.send(recovery + 1, interval, MS, Ewma::observe) > 0);
            near(&site.other, site.other.updated_at, false, 1.0);
        }
    }

    #[test]
    fn a_pause_is_forgotten_when_the_application_resumes() {
        let mut site = Site::new();
        for _ in 0..2 {
            site.now += 40_000 * MS;
            site.working.observe(20 * MS, site.now);
            for waited in [300, 40_000, 39_000, 2000, 500] {
                site.other.observe(waited * MS, site.now);
            }
            assert_eq!(site.send(100, 100 * MS, MS, Ewma::observe), 100);
            site.send(300, 100 * MS, MS, Ewma::observe);
        }
    }

    #[test]
    fn repeated_stalls_are_latency() {
        let mut site = Site::new();
        assert_eq!(site.send(100, 100 * MS, 5000 * MS, Ewma::observe), 2);
        near(&site.other, site.now, false, 5000.0);

        let mut site = Site::new();
        for took in [5000, 20, 20, 5000] {
            site.now += took * MS;
            site.other.observe(took * MS, site.now);
        }
        near(&site.other, site.now, false, 5000.0);
    }

    #[test]
    fn a_test_that_hangs_stays_the_only_one() {
        let mut site = Site::new();
        assert_eq!(site.send(5, 60_000 * MS, MS, Ewma::fail), 1);
        let started = site.now + 60_000 * MS;
        assert!(site.other.seconds(started, true) < FAILING_SECONDS);
        let tested = site.other.after_comparison(started, true).unwrap();
        assert!(tested.seconds(started + DECAY / 2, false) > FAILING_SECONDS);
    }

    #[test]
    fn of_two_suspended_endpoints_the_one_that_failed_first_is_used() {
        let mut site = Site::new();
        site.other.observe(900 * MS, site.now);
        site.other.fail(MS, site.now);
        let now = site.now + MS;
        site.working.fail(MS, now);
        assert!(site.other.seconds(now, true) < site.working.seconds(now, true));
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
            skip(&mut ewma, start);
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
        (0..20).for_each(|_| ewma.fail(MS, start));
        skip(&mut ewma, start);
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
