//! Which answers count, and when the next one is asked for.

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

/// A name, and a clock for it.
struct Fixture {
    state: NameState,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        let (known, now) = (NameState::default(), Instant::now());
        Self { state: known, now }
    }

    /// The seconds until the next ask, which are then over.
    fn update(&mut self, outcome: Result<Resolution, ResolveError>) -> u64 {
        let pause = self.state.update(outcome, &TIMES, (self.now, 0.0));
        self.now += pause;
        pause.as_secs()
    }

    fn ports(&self) -> Vec<u16> {
        let found = self.state.endpoints.iter();
        found.map(|item| item.address.port()).collect()
    }
}

#[test]
fn a_name_is_asked_again_when_its_records_end_within_bounds_and_a_little_early() {
    let mut asked = Fixture::new();
    for (ttl, pause) in [(0, 5), (5, 5), (60, 60), (86_400, 300)] {
        assert_eq!(asked.update(response(ttl, &["10.0.0.1:1"])), pause);
    }
    let mut known = NameState::default();
    let pause = known.update(response(60, &["10.0.0.1:1"]), &TIMES, (asked.now, 0.999));
    assert_eq!(pause.as_secs(), 54);
}

#[test]
fn while_dns_fails_the_last_good_answer_stands_however_long() {
    let mut asked = Fixture::new();
    asked.update(response(60, &["10.0.0.1:1", "10.0.0.2:2"]));
    let since = asked.now;
    let pauses: Vec<u64> = (0..8).map(|_| asked.update(servfail())).collect();
    assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30, 30]);
    assert_eq!(asked.ports(), [1, 2]);
    assert_eq!(asked.state.failure.as_ref().unwrap().since, since);
    asked.update(response(60, &["10.0.0.2:2"]));
    assert_eq!(asked.ports(), [2]);
    assert!(asked.state.failure.is_none());
    assert_eq!(asked.update(servfail()), 1, "it begins anew");
}

#[test]
fn that_there_is_nothing_is_believed_when_dns_says_so_for_a_while() {
    let mut asked = Fixture::new();
    asked.update(response(60, &["10.0.0.1:1"]));
    assert_eq!(asked.update(response(20, &[])), 20);
    assert_eq!(asked.ports(), [1]);
    // What came in between tells neither.
    asked.update(servfail());
    assert_eq!(asked.update(response(20, &[])), 20);
    assert_eq!(
        asked.update(response(20, &[])),
        10,
        "not later than it counts"
    );
    assert_eq!(asked.ports(), [1]);
    assert_eq!(asked.update(response(20, &[])), 20);
    assert!(asked.ports().is_empty());
    assert!(asked.state.failure.is_some());
    asked.update(response(20, &["10.0.0.1:3"]));
    assert_eq!(asked.ports(), [3]);
}

#[test]
fn a_later_name_of_the_search_list_counts_when_the_one_before_is_gone_for_a_while() {
    let of = |whole: &str, passed: &[&str], address: &str| {
        Ok(Resolution {
            fqdn: whole.into(),
            nonexistent: passed.iter().map(|name| (*name).into()).collect(),
            ..response(20, &[address]).unwrap()
        })
    };
    let own = || of("api.shop.", &[], "10.0.0.1:1");
    let fallback = || of("api.shop.corp.", &["api.shop."], "10.0.0.2:2");
    let mut asked = Fixture::new();
    asked.update(own());
    assert_eq!(asked.update(fallback()), 20);
    assert_eq!(asked.ports(), [1]);
    asked.update(own());
    assert!(asked.state.failure.is_none());
    assert_eq!(asked.update(fallback()), 20);
    assert_eq!(asked.update(fallback()), 10);
    assert_eq!(asked.ports(), [1]);
    assert_eq!(asked.update(fallback()), 20);
    assert_eq!(asked.ports(), [2]);
    assert!(asked.state.failure.is_none());
    // One that comes first is what was asked for.
    asked.update(own());
    assert_eq!(asked.ports(), [1]);
}

#[test]
fn what_was_not_said_stays_as_it_was_and_no_more() {
    let of = |found: Vec<ResolvedEndpoint>, silent: &[(&str, bool)]| {
        let silent = silent.iter().map(|(target, of)| ((*target).into(), *of));
        let silent = silent.collect();
        Ok(Resolution {
            endpoints: normalize(found),
            unresolved: silent,
            ..Resolution::default()
        })
    };
    let mut asked = Fixture::new();
    let all = vec![
        found("a.", "10.0.0.1:1"),
        found("a.", "[::1]:2"),
        found("b.", "10.0.0.2:3"),
    ];
    asked.update(of(all, &[]));
    asked.update(of(vec![found("b.", "10.0.0.2:4")], &[("a.", true)]));
    assert_eq!(asked.ports(), [4, 2]);
    asked.update(of(vec![found("c.", "10.0.0.3:5")], &[("b.", false)]));
    assert_eq!(asked.ports(), [4, 5]);
}

#[test]
fn a_failure_in_the_search_list_matters_only_for_the_name_in_use() {
    let of = |whole: &str, failed: &str, addresses: &[&str]| Resolution {
        fqdn: whole.into(),
        failed: vec![(failed.into(), ResolveError("SERVFAIL".to_owned()))],
        ..response(30, addresses).unwrap()
    };
    let mut asked = Fixture::new();
    asked.update(Ok(of("", "api.a.", &[])));
    assert_eq!(asked.state.failure.as_ref().unwrap().text, "SERVFAIL");
    asked.update(Ok(of("api.b.", "api.a.", &["10.0.0.1:1"])));
    assert!(asked.state.failure.is_none());
    for _ in 0..10 {
        asked.update(Ok(of("api.c.", "api.b.", &["10.0.0.2:2"])));
    }
    assert_eq!(asked.ports(), [1]);
    // A domain that always fails does not keep a deleted name alive.
    for _ in 0..2 {
        let passed = vec!["api.b.".into()];
        asked.update(Ok(Resolution {
            nonexistent: passed,
            ..of("", "api.a.", &[])
        }));
    }
    assert!(asked.ports().is_empty());
}
