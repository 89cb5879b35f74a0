//! Tests of the time-dependent balancers: slow start and peak EWMA.

use std::time::Instant;

use proxy_balance::{Ewma, Load};
use proxy_config::compiled::SlowStart;

use super::*;

/// A load with fixed values.
#[derive(Default)]
struct FixedLoad {
    active: Vec<u32>,
    seconds: Vec<f64>,
    ages: Vec<u64>,
}

impl Load for FixedLoad {
    fn active(&self, index: usize) -> u32 {
        self.active.get(index).copied().unwrap_or_default()
    }

    fn response_time(&self, index: usize) -> f64 {
        self.seconds.get(index).copied().unwrap_or(0.01)
    }

    fn age(&self, index: usize) -> Duration {
        let age = self.ages.get(index).copied();
        age.map_or(Duration::MAX, Duration::from_secs)
    }

    fn youngest(&self) -> Duration {
        let ages = (0..self.ages.len()).map(|index| self.age(index));
        ages.min().unwrap_or(Duration::MAX)
    }
}

fn counts(cluster: &Cluster, load: &FixedLoad, picks: usize) -> Vec<usize> {
    let (mut balancer, mut rng) = (Balancer::new(cluster, 4), StdRng::seed_from_u64(4));
    let eligible = eligible(cluster);
    let mut counts = vec![0; cluster.endpoints.len()];
    for _ in 0..picks {
        let pick = balancer.pick(&eligible, load, &mut rng, PickContext::default());
        counts[pick.expect("all are eligible")] += 1;
    }
    counts
}

#[test]
fn slow_start_scales_the_share_by_age() {
    for balance in [Balance::RoundRobin, Balance::LeastRequest] {
        for (age, weights, expected) in [
            (0, [1, 1], [910, 90]),
            (50, [1, 1], [667, 333]),
            (100, [1, 1], [500, 500]),
            (0, [1, 10], [500, 500]),
        ] {
            let mut cluster = cluster(balance, &weights);
            let load = FixedLoad {
                ages: vec![1000, age],
                ..FixedLoad::default()
            };
            cluster.slow_start = Some(SlowStart {
                window: Duration::from_secs(100),
                aggression: 1,
                min_weight_percent: 10,
            });
            let counts = counts(&cluster, &load, 1000);
            let near = counts.iter().zip(expected);
            // Outside slow start, least request picks at random.
            let tolerance = if age == 100 { 80 } else { 5 };
            let mut near = near.map(|(found, expected)| found.abs_diff(expected));
            assert!(
                near.all(|off| off <= tolerance),
                "{balance:?} {age} {counts:?}"
            );
        }
    }
}

#[test]
fn without_slow_start_new_endpoints_get_their_full_share() {
    let cluster = cluster(Balance::RoundRobin, &[1, 1]);
    let load = FixedLoad {
        ages: vec![1000, 0],
        ..FixedLoad::default()
    };
    assert_eq!(counts(&cluster, &load, 1000), [500, 500]);
}

#[test]
fn peak_ewma_picks_the_faster_endpoint() {
    let cluster = cluster(Balance::PeakEwma, &[1, 1]);
    let mut load = FixedLoad {
        seconds: vec![0.020, 0.010],
        ..FixedLoad::default()
    };
    assert_eq!(counts(&cluster, &load, 100), [0, 100]);
    // With three requests in flight it costs 40 ms; with one, 20.
    load.active = vec![0, 3];
    assert_eq!(counts(&cluster, &load, 100), [100, 0]);
}

#[test]
fn equally_fast_idle_endpoints_share_by_weight_under_peak_ewma() {
    for weights in [&[1, 1, 1, 1][..], &[1, 2, 3, 4], &[9, 1]] {
        let cluster = cluster(Balance::PeakEwma, weights);
        let counts = counts(&cluster, &FixedLoad::default(), 20_000);
        assert!(in_proportion(&counts, weights), "{weights:?} {counts:?}");
    }
}

#[test]
fn load_counts_relative_to_the_weight_under_peak_ewma() {
    let loads = load(Balance::PeakEwma, &[1, 1, 1, 3], 300, 20_000);
    let light = f64::from(loads[..3].iter().sum::<u32>()) / 3.0;
    let ratio = f64::from(loads[3]) / light;
    assert!((2.0..4.0).contains(&ratio), "{loads:?}");
}

/// A cluster in which each endpoint has its own response time.
struct Simulated {
    active: Vec<u32>,
    ewma: Vec<Ewma>,
    now: Instant,
    /// The completion time and endpoint of each request in flight.
    open: Vec<(Instant, usize)>,
}

impl Simulated {
    fn new(endpoints: usize) -> Self {
        let now = Instant::now();
        Self {
            active: vec![0; endpoints],
            ewma: vec![Ewma::new([], now); endpoints],
            now,
            open: Vec::new(),
        }
    }

    /// Advances the clock and calls `on_response` for each request that completes.
    fn advance(&mut self, time: Duration, on_response: impl Fn(&mut Ewma, usize, Instant)) {
        self.now += time;
        let now = self.now;
        self.open.retain(|(end, index)| {
            if *end <= now {
                self.active[*index] -= 1;
                on_response(&mut self.ewma[*index], *index, now);
            }
            *end > now
        });
    }

    fn send(&mut self, endpoint: usize, took: Duration) {
        self.active[endpoint] += 1;
        self.open.push((self.now + took, endpoint));
    }
}

impl Load for Simulated {
    fn active(&self, index: usize) -> u32 {
        self.active[index]
    }

    fn response_time(&self, index: usize) -> f64 {
        self.ewma[index].seconds(self.now, self.active[index] == 0)
    }
}

/// The time between requests.
const PAUSE: Duration = Duration::from_millis(5);

#[test]
fn a_slow_endpoint_gets_a_small_share_and_a_new_one_is_not_flooded() {
    let cluster = cluster(Balance::PeakEwma, &[1; 5]);
    let eligible = eligible(&cluster);
    let (mut balancer, mut rng) = (Balancer::new(&cluster, 0), StdRng::seed_from_u64(0));
    let took = |index: usize| Duration::from_millis(if index == 0 { 500 } else { 50 });
    let mut state = Simulated::new(5);
    let (mut counts, mut busiest) = ([0; 5], 0);
    for step in 0..20_000 {
        state.advance(PAUSE, |ewma, index, now| ewma.observe(took(index), now));
        if step == 10_000 {
            // The last one is replaced by a new one.
            let others: Vec<Ewma> = state.ewma[..4].to_vec();
            state.ewma[4] = Ewma::new(&others, state.now);
        }
        let pick = balancer.pick(&eligible, &state, &mut rng, PickContext::default());
        let pick = pick.expect("five are eligible");
        state.send(pick, took(pick));
        counts[pick] += 1;
        busiest = busiest.max(state.active[4]);
    }
    // Ten requests are in flight if the quick ones take all: 2.5 for each.
    assert!(counts[0] < 20_000 / 20, "{counts:?}");
    assert!(counts[0] > 0, "it is tried again: {counts:?}");
    assert!(busiest <= 10, "{busiest}");
    let quick = &counts[1..];
    let (least, most) = (quick.iter().min(), quick.iter().max());
    assert!(most.copied() < least.map(|least| least * 2), "{counts:?}");
}

#[test]
fn a_fast_failing_endpoint_gets_a_small_share() {
    let cluster = cluster(Balance::PeakEwma, &[1; 3]);
    let eligible = eligible(&cluster);
    // The failing endpoint is never loaded. The others' load grows with latency and request rate.
    for (pause, took) in [(5, 50), (1, 50), (10, 200), (50, 500), (20, 3000)] {
        let (mut balancer, mut rng) = (Balancer::new(&cluster, 0), StdRng::seed_from_u64(0));
        let took = |index: usize| Duration::from_millis(if index == 0 { 1 } else { took });
        let mut state = Simulated::new(3);
        let mut counts = [0; 3];
        for _ in 0..20_000 {
            let pause = Duration::from_millis(pause);
            state.advance(pause, |ewma, index, now| match index {
                0 => ewma.observe_error(took(index), now),
                _ => ewma.observe(took(index), now),
            });
            let pick = balancer.pick(&eligible, &state, &mut rng, PickContext::default());
            let pick = pick.expect("three are eligible");
            state.send(pick, took(pick));
            counts[pick] += 1;
        }
        assert!(counts[0] < 20_000 / 20, "{pause} ms: {counts:?}");
        assert!(counts[0] > 0, "it is tried again: {counts:?}");
    }
}
