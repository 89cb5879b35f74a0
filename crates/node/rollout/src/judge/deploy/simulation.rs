//! Deploys under simulated clients: hangs, long polls, sparse traffic and a failing dependency.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const TRIAL_MS: u64 = 5000;
const STEP_MS: u64 = 200;
const NEVER: u64 = u64::MAX / 2;

/// Clients that send one kind of request.
#[derive(Debug, Clone, Copy)]
struct Clients {
    /// The interval between new requests.
    every_ms: u64,
    /// The number of requests that are sent again as soon as they have ended.
    looping: usize,
    /// How long a good release takes.
    work_ms: u64,
    timeout_ms: u64,
}

const PAGES: Clients = Clients {
    every_ms: 50,
    looping: 0,
    work_ms: 0,
    timeout_ms: NEVER,
};

fn sparse(every_ms: u64) -> Clients {
    Clients { every_ms, ..PAGES }
}

fn polls(looping: usize, work_ms: u64) -> Clients {
    Clients {
        every_ms: NEVER,
        looping,
        work_ms,
        ..PAGES
    }
}

fn impatient(clients: Clients, timeout_ms: u64) -> Clients {
    Clients {
        timeout_ms,
        ..clients
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Reply {
    Good,
    Error,
    /// A good one, at this time at the earliest.
    At(u64),
}

const HANG: Reply = Reply::At(NEVER);

struct Request {
    kind: usize,
    start_ms: u64,
    due_ms: u64,
    is_error: bool,
}

#[derive(Default)]
struct Instance {
    log: CallLog,
    reading: Reading,
    requests: Vec<Request>,
    started: u64,
}

/// Gets the number of a request and the time.
type Release<'a> = &'a dyn Fn(u64, u64) -> Reply;

const GOOD: Release<'static> = &|_, _| Reply::Good;

impl Instance {
    fn step(&mut self, clients: &[Clients], release: Release<'_>) {
        let now_ms = self.log.now_ms + STEP_MS;
        for (kind, it) in clients.iter().enumerate() {
            let open = self.requests.iter().filter(|it| it.kind == kind).count();
            let due = now_ms / it.every_ms - self.log.now_ms / it.every_ms;
            for _ in 0..due + it.looping.saturating_sub(open) as u64 {
                let reply = release(self.started, now_ms);
                let from_ms = if let Reply::At(ms) = reply { ms } else { 0 };
                self.started += 1;
                self.requests.push(Request {
                    kind,
                    start_ms: now_ms,
                    due_ms: now_ms.max(from_ms) + it.work_ms,
                    is_error: reply == Reply::Error,
                });
            }
        }
        let reading = &mut self.reading;
        self.requests.retain(|it| {
            let (is_due, waited_ms) = (it.due_ms <= now_ms, now_ms - it.start_ms);
            let has_ended = is_due || waited_ms >= clients[it.kind].timeout_ms;
            reading.finished += u64::from(has_ended);
            reading.responses += u64::from(is_due);
            reading.errors += u64::from(is_due && it.is_error);
            reading.abandoned += u64::from(has_ended && !is_due);
            reading.slow += u64::from(has_ended && waited_ms > 5000);
            !has_ended
        });
        reading.waiting = self.requests.len() as u64;
        reading.longest_wait_ms = self.requests.first().map_or(0, |it| now_ms - it.start_ms);
        self.log.record(*reading, now_ms);
    }
}

struct Deploy<'a> {
    old_clients: &'a [Clients],
    clients: &'a [Clients],
    old: Release<'a>,
    new: Release<'a>,
    /// What the other instance does during the trial, if there is one.
    other: Option<Release<'a>>,
}

impl<'a> Deploy<'a> {
    fn of(clients: &'a [Clients], new: Release<'a>) -> Self {
        Self {
            old_clients: clients,
            clients,
            old: GOOD,
            new,
            other: None,
        }
    }

    /// Runs the old release for four minutes. Returns the verdict on the new one, and its time.
    fn run(&self) -> (Result<(), String>, u64) {
        let [mut old, mut new, mut other] = [(); 3].map(|()| Instance::default());
        while old.log.now_ms < 240_000 {
            old.step(self.old_clients, self.old);
        }
        loop {
            // It is a step late, as the real one is.
            let control = Control {
                started: other.started,
                responses: other.reading.responses,
                errors: other.reading.errors,
            };
            if let Some(release) = self.other {
                other.step(self.clients, release);
            }
            new.step(self.clients, self.new);
            if let Some(verdict) = new.log.judge(&old.log, control, TRIAL_MS) {
                return (verdict, new.log.now_ms);
            }
            assert!(new.log.now_ms < TRIAL_MS + EXTENSION_MAX_MS);
        }
    }

    fn passes(&self) -> bool {
        self.run().0.is_ok()
    }

    fn fails_within(&self, ms: u64) -> bool {
        matches!(self.run(), (Err(_), at) if at <= ms)
    }
}

#[test]
fn a_release_that_hangs_fails() {
    for (clients, ms) in [
        (&[PAGES][..], 11_000),
        (&[impatient(PAGES, 1000)], 6000),
        (&[impatient(sparse(8000), 5000)], 40_000),
        (&[polls(50, 400)], 11_000),
        (&[polls(1, 0)], 31_000),
        (&[PAGES, polls(20, 30_000)], 11_000),
        (&[PAGES, polls(20, NEVER)], 11_000),
        (&[impatient(sparse(1000), 2000), polls(20, NEVER)], 11_000),
        (&[polls(20, 60_000)], 96_000),
    ] {
        let deploy = Deploy::of(clients, &|_, _| HANG);
        assert!(deploy.fails_within(ms), "{clients:?}: {:?}", deploy.run());
    }
}

#[test]
fn a_release_that_hangs_in_part_or_after_its_first_responses_fails() {
    let half: Release<'_> = &|number, _| if number % 2 == 0 { HANG } else { Reply::Good };
    let later: Release<'_> = &|_, ms| if ms > 2000 { HANG } else { Reply::Good };
    for clients in [PAGES, impatient(PAGES, 2000), polls(10, 400)] {
        for release in [half, later] {
            assert!(
                Deploy::of(&[clients], release).fails_within(16_000),
                "{clients:?}"
            );
        }
    }
}

#[test]
fn long_polls_delay_a_good_release_only_until_its_first_response() {
    for (clients, ms) in [
        (&[PAGES, polls(1000, 30_000)][..], TRIAL_MS),
        (&[polls(20, 30_000)], 30_200),
        (&[polls(20, NEVER)], TRIAL_MS),
        (&[impatient(polls(20, NEVER), 2000)], TRIAL_MS),
    ] {
        assert_eq!(Deploy::of(clients, GOOD).run(), (Ok(()), ms), "{clients:?}");
    }
}

#[test]
fn a_release_passes_whose_responses_begin_slowly_and_outlast_the_trial() {
    let verdict = |responds: bool| {
        let (mut before, mut log) = (CallLog::default(), CallLog::default());
        let streaming = |second: u64| Reading {
            begun: 2 * second.saturating_sub(2) * u64::from(responds),
            waiting: if responds { 4 } else { 2 * second },
            longest_wait_ms: if responds { 1000 } else { 1000 * second },
            ..Reading::default()
        };
        // The previous release began with a quick request, so it shows no slow start.
        for second in 1..100 {
            let reading = Reading {
                finished: 2 * second,
                responses: 2 * second,
                waiting: 4,
                longest_wait_ms: 2000,
                ..Reading::default()
            };
            before.record(reading, 1000 * second);
        }
        (1..100).find_map(|second| {
            log.record(streaming(second), 1000 * second);
            log.judge(&before, Control::default(), TRIAL_MS)
        })
    };
    assert_eq!(verdict(true), Some(Ok(())));
    assert!(matches!(verdict(false), Some(Err(_))));
}

#[test]
fn a_slow_start_passes_if_the_previous_release_had_one() {
    let slow: Release<'_> = &|_, _| Reply::At(20_000);
    for clients in [[PAGES], [impatient(PAGES, 2000)]] {
        let deploy = Deploy::of(&clients, slow);
        assert!(
            !deploy.passes()
                && Deploy {
                    old: slow,
                    ..deploy
                }
                .passes()
        );
    }
}

#[test]
fn a_release_that_repairs_a_hang_passes_and_so_does_a_new_slow_request() {
    let repair = Deploy {
        old: &|_, ms| if ms > 200_000 { HANG } else { Reply::Good },
        ..Deploy::of(&[PAGES], GOOD)
    };
    assert_eq!(repair.run(), (Ok(()), TRIAL_MS));
    for clients in [&[PAGES, polls(2, NEVER)][..], &[polls(1, 25_000)]] {
        let deploy = Deploy {
            old_clients: &[PAGES],
            ..Deploy::of(clients, GOOD)
        };
        assert!(deploy.passes(), "{clients:?}");
    }
}

#[test]
fn one_failed_or_abandoned_call_undoes_nothing() {
    for (first, timeout_ms) in [(Reply::Error, NEVER), (HANG, 1000)] {
        let mut log = Instance::default();
        log.step(&[impatient(polls(1, 0), timeout_ms)], &|_, _| first);
        let verdict = std::iter::repeat_with(|| {
            log.step(&[impatient(polls(0, 0), timeout_ms)], GOOD);
            (log.log).judge(&CallLog::default(), Control::default(), TRIAL_MS)
        });
        assert_eq!(verdict.take(1000).flatten().next(), Some(Ok(())));
    }
}

#[test]
fn sparse_traffic_is_awaited_and_judged() {
    for every_ms in [3000, 10_000, 30_000] {
        let clients = [sparse(every_ms)];
        assert!(Deploy::of(&clients, &|_, _| Reply::Error).fails_within(15_000 + 2 * every_ms));
        let good = Deploy::of(&clients, GOOD).run();
        assert_eq!(good, (Ok(()), TRIAL_MS.max(every_ms)));
        let once = |number, _| {
            if number == 0 {
                Reply::Error
            } else {
                Reply::Good
            }
        };
        assert!(Deploy::of(&clients, &once).passes());
    }
    assert_eq!(
        Deploy::of(&[sparse(60_000)], GOOD).run(),
        (Ok(()), TRIAL_MS)
    );
}

#[test]
fn a_failing_dependency_is_not_blamed_on_the_release() {
    for (clients, failure) in [
        (PAGES, Reply::Error),
        (PAGES, Reply::At(20_000)),
        (impatient(PAGES, 1000), Reply::At(20_000)),
    ] {
        for start_ms in [0, 2000] {
            let outage = |_, ms| {
                if (start_ms..20_000).contains(&ms) {
                    failure
                } else {
                    Reply::Good
                }
            };
            let clients = [clients];
            let with = |other| Deploy {
                other: Some(other),
                ..Deploy::of(&clients, &outage)
            };
            assert!(with(&outage).passes(), "{clients:?} {start_ms}");
            assert!(!with(GOOD).run().0.unwrap_err().contains(SHARED));
        }
    }
}

#[test]
fn a_release_does_not_pass_while_all_instances_fail() {
    for failure in [Reply::Error, HANG] {
        let outage = |_, _| failure;
        let deploy = Deploy {
            other: Some(&outage),
            ..Deploy::of(&[PAGES], &outage)
        };
        assert!(deploy.run().0.unwrap_err().ends_with(SHARED));
    }
}

fn clients() -> impl Strategy<Value = Clients> {
    let work_ms = prop::sample::select(vec![0, 400, 3000, 8000, 30_000, 90_000, NEVER]);
    let timeout_ms = prop::sample::select(vec![2000, 20_000, NEVER]);
    let every_ms = prop::sample::select(vec![200, 1000, 7000, 25_000]);
    (work_ms, timeout_ms, every_ms, 0..20_usize, any::<bool>()).prop_map(
        |(work_ms, timeout_ms, every_ms, looping, loops)| {
            let clients = if loops || work_ms == NEVER {
                polls(looping, work_ms)
            } else {
                Clients {
                    work_ms,
                    ..sparse(every_ms)
                }
            };
            impatient(clients, timeout_ms)
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn an_unchanged_release_passes_with_any_clients(
        clients in prop::collection::vec(clients(), 1..4),
    ) {
        prop_assert_eq!(Deploy::of(&clients, GOOD).run().0, Ok(()));
    }
}
