//! Tests of which results are accepted and when the next lookup happens.

use super::*;

const TIMES: RefreshTimings = RefreshTimings {
    min_ttl: Duration::from_secs(5),
    max_ttl: Duration::from_secs(300),
    retry: Duration::from_secs(1),
    max_retry: Duration::from_secs(30),
    empty_grace: Duration::from_secs(30),
};

fn found(target: &str, address: &str) -> ResolvedEndpoint {
    ResolvedEndpoint {
        priority: 0,
        address: address.parse().unwrap(),
        weight: 1,
        target: target.into(),
    }
}

fn response(ttl: u64, addresses: &[&str]) -> Result<Resolution, ResolveError> {
    let found = addresses.iter().map(|address| found("", address));
    Ok(Resolution {
        endpoints: found.collect(),
        ttl: Some(Duration::from_secs(ttl)),
        ..Resolution::default()
    })
}

fn servfail() -> Result<Resolution, ResolveError> {
    Err(ResolveError("SERVFAIL".to_owned()))
}

/// One name's state and a fake clock.
struct Fixture {
    state: NameState,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        let (state, now) = (NameState::default(), Instant::now());
        Self { state, now }
    }

    /// Returns the seconds until the next lookup, and advances the clock by them.
    fn update(&mut self, outcome: Result<Resolution, ResolveError>) -> u64 {
        let pause = self.state.update(outcome, &TIMES, self.now, 0.0);
        self.now += pause;
        pause.as_secs()
    }

    fn ports(&self) -> Vec<u16> {
        let found = self.state.endpoints.iter();
        found.map(|endpoint| endpoint.address.port()).collect()
    }
}

#[test]
fn the_refresh_interval_is_the_clamped_ttl_with_jitter() {
    let mut fixture = Fixture::new();
    for (ttl, pause) in [(0, 5), (5, 5), (60, 60), (86_400, 300)] {
        assert_eq!(fixture.update(response(ttl, &["10.0.0.1:1"])), pause);
    }
    let mut state = NameState::default();
    let pause = state.update(response(60, &["10.0.0.1:1"]), &TIMES, fixture.now, 0.999);
    assert_eq!(pause.as_secs(), 54);
}

#[test]
fn the_last_good_result_is_kept_while_dns_fails() {
    let mut fixture = Fixture::new();
    fixture.update(response(60, &["10.0.0.1:1", "10.0.0.2:2"]));
    let since = fixture.now;
    let pauses: Vec<u64> = (0..8).map(|_| fixture.update(servfail())).collect();
    assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30, 30]);
    assert_eq!(fixture.ports(), [1, 2]);
    assert_eq!(fixture.state.failure.as_ref().unwrap().since, since);
    fixture.update(response(60, &["10.0.0.2:2"]));
    assert_eq!(fixture.ports(), [2]);
    assert!(fixture.state.failure.is_none());
    assert_eq!(fixture.update(servfail()), 1, "the back-off is reset");
}

#[test]
fn endpoints_are_dropped_after_the_empty_grace_period() {
    let mut fixture = Fixture::new();
    fixture.update(response(60, &["10.0.0.1:1"]));
    assert_eq!(fixture.update(response(20, &[])), 20);
    assert_eq!(fixture.ports(), [1]);
    // A failure in between restarts the grace period.
    fixture.update(servfail());
    assert_eq!(fixture.update(response(20, &[])), 20);
    assert_eq!(
        fixture.update(response(20, &[])),
        10,
        "at the end of the grace period"
    );
    assert_eq!(fixture.ports(), [1]);
    assert_eq!(fixture.update(response(20, &[])), 20);
    assert!(fixture.ports().is_empty());
    assert!(fixture.state.failure.is_some());
    fixture.update(response(20, &["10.0.0.1:3"]));
    assert_eq!(fixture.ports(), [3]);
}

#[test]
fn a_later_search_domain_is_used_only_after_the_grace_period() {
    let of = |fqdn: &str, nonexistent: &[&str], address: &str| {
        Ok(Resolution {
            fqdn: fqdn.into(),
            nonexistent: nonexistent.iter().map(|name| (*name).into()).collect(),
            ..response(20, &[address]).unwrap()
        })
    };
    let primary = || of("api.shop.", &[], "10.0.0.1:1");
    let fallback = || of("api.shop.corp.", &["api.shop."], "10.0.0.2:2");
    let mut fixture = Fixture::new();
    fixture.update(primary());
    assert_eq!(fixture.update(fallback()), 20);
    assert_eq!(fixture.ports(), [1]);
    fixture.update(primary());
    assert!(fixture.state.failure.is_none());
    assert_eq!(fixture.update(fallback()), 20);
    assert_eq!(fixture.update(fallback()), 10);
    assert_eq!(fixture.ports(), [1]);
    assert_eq!(fixture.update(fallback()), 20);
    assert_eq!(fixture.ports(), [2]);
    assert!(fixture.state.failure.is_none());
    // An earlier candidate takes over immediately.
    fixture.update(primary());
    assert_eq!(fixture.ports(), [1]);
}

#[test]
fn only_unresolved_targets_keep_their_previous_addresses() {
    let of = |found: Vec<ResolvedEndpoint>, unresolved: &[(&str, bool)]| {
        let unresolved = unresolved
            .iter()
            .map(|(target, of)| ((*target).into(), *of));
        let unresolved = unresolved.collect();
        Ok(Resolution {
            endpoints: normalize(found),
            unresolved,
            ..Resolution::default()
        })
    };
    let mut fixture = Fixture::new();
    let all = vec![
        found("a.", "10.0.0.1:1"),
        found("a.", "[::1]:2"),
        found("b.", "10.0.0.2:3"),
    ];
    fixture.update(of(all, &[]));
    fixture.update(of(vec![found("b.", "10.0.0.2:4")], &[("a.", true)]));
    assert_eq!(fixture.ports(), [4, 2]);
    fixture.update(of(vec![found("c.", "10.0.0.3:5")], &[("b.", false)]));
    assert_eq!(fixture.ports(), [4, 5]);
}

#[test]
fn a_failure_in_the_search_list_matters_only_for_the_name_in_use() {
    let of = |fqdn: &str, failed: &str, addresses: &[&str]| Resolution {
        fqdn: fqdn.into(),
        failed: vec![(failed.into(), ResolveError("SERVFAIL".to_owned()))],
        ..response(30, addresses).unwrap()
    };
    let mut fixture = Fixture::new();
    fixture.update(Ok(of("", "api.a.", &[])));
    assert_eq!(fixture.state.failure.as_ref().unwrap().text, "SERVFAIL");
    fixture.update(Ok(of("api.b.", "api.a.", &["10.0.0.1:1"])));
    assert!(fixture.state.failure.is_none());
    for _ in 0..10 {
        fixture.update(Ok(of("api.c.", "api.b.", &["10.0.0.2:2"])));
    }
    assert_eq!(fixture.ports(), [1]);
    // A domain that always fails does not keep a deleted name alive.
    for _ in 0..2 {
        let nonexistent = vec!["api.b.".into()];
        fixture.update(Ok(Resolution {
            nonexistent,
            ..of("", "api.a.", &[])
        }));
    }
    assert!(fixture.ports().is_empty());
}

#[test]
fn a_failed_endpoint_causes_lookups_at_doubling_intervals_until_the_record_changes() {
    let (start, mut state) = (Instant::now(), NameState::default());
    let at = |seconds| start + Duration::from_secs(seconds);
    let old = || response(600, &["10.0.0.1:80"]);
    assert_eq!(state.update(old(), &TIMES, at(0), 0.0), TIMES.max_ttl);
    assert_eq!(state.doubt(&TIMES, at(0)), at(1));
    assert_eq!(state.doubt(&TIMES, at(100)), at(100));
    let (mut now, mut delays) = (at(100), Vec::new());
    for _ in 0..12 {
        let delay = state.update(old(), &TIMES, now, 0.0);
        delays.push(delay.as_secs());
        now += delay;
    }
    assert_eq!(delays, [1, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
    state.doubt(&TIMES, now);
    let moved = response(600, &["10.0.0.2:80"]);
    assert_eq!(state.update(moved, &TIMES, now, 0.0), TIMES.max_ttl);
}

#[test]
fn failed_endpoints_add_few_lookups_while_dns_fails() {
    let (now, mut state) = (Instant::now(), NameState::default());
    state.update(Err(ResolveError("timed out".into())), &TIMES, now, 0.0);
    assert_eq!(state.doubt(&TIMES, now), now + TIMES.min_ttl);
}
