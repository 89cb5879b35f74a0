//! Tests with known valid and invalid histories, and a comparison with exhaustive search.

use proptest::prelude::*;

use super::super::ms;
use super::*;

type RegisterCall = Call<RegisterOp, RegisterResult>;

fn done(
    process: u32,
    from: u64,
    until: u64,
    input: RegisterOp,
    output: RegisterResult,
) -> RegisterCall {
    let at = ms(until);
    Call {
        process,
        invoked: ms(from),
        input,
        completion: Completion::Ok { at, output },
    }
}

fn unknown(from: u64, input: RegisterOp) -> RegisterCall {
    Call {
        process: 9,
        invoked: ms(from),
        input,
        completion: Completion::Unknown,
    }
}

fn swap(expected: u64, new: u64) -> RegisterOp {
    RegisterOp::CompareAndSet {
        expected: Some(expected),
        new,
    }
}

const WRITTEN: RegisterResult = RegisterResult::Written(None);

fn found(value: u64, version: i64) -> RegisterResult {
    RegisterResult::Found(Some((value, version)))
}

#[test]
fn in_flight_and_unknown_calls_may_take_effect_at_any_time() {
    let good = [
        done(1, 0, 10, RegisterOp::Write(1), WRITTEN),
        done(2, 1, 2, RegisterOp::Read, RegisterResult::Found(None)),
        done(2, 3, 4, RegisterOp::Read, found(1, 1)),
        unknown(5, RegisterOp::Write(2)),
        unknown(5, RegisterOp::Write(3)),
        unknown(5, swap(8, 9)),
        done(1, 11, 12, RegisterOp::Read, found(1, 1)),
        done(1, 50, 51, RegisterOp::Read, found(2, 2)),
        done(1, 52, 53, swap(1, 4), RegisterResult::Mismatch),
        done(1, 54, 55, swap(2, 4), RegisterResult::Written(Some(3))),
    ];
    assert_eq!(check::<Register>(&good), Ok(()));
}

#[test]
fn non_linearizable_histories_are_rejected() {
    let write =
        |process, from, value| done(process, from, from + 1, RegisterOp::Write(value), WRITTEN);
    let bad = [
        // A stale read, a lost write, a read from the future, a swap that should have failed.
        vec![
            write(1, 0, 1),
            write(1, 2, 2),
            done(2, 4, 5, RegisterOp::Read, found(1, 1)),
        ],
        vec![
            write(1, 0, 1),
            write(1, 2, 2),
            done(2, 4, 5, RegisterOp::Read, found(2, 1)),
        ],
        vec![done(2, 0, 1, RegisterOp::Read, found(1, 1)), write(1, 2, 1)],
        vec![write(1, 0, 1), done(1, 2, 3, swap(2, 3), WRITTEN)],
        // An unknown write takes effect once.
        vec![
            unknown(0, RegisterOp::Write(1)),
            done(2, 1, 2, RegisterOp::Read, found(1, 1)),
            write(2, 3, 2),
            done(2, 5, 6, RegisterOp::Read, found(1, 3)),
        ],
    ];
    for history in bad {
        let anomaly = check::<Register>(&history).expect_err("an anomaly");
        assert!(!anomaly.is_undecided());
        assert!(anomaly.summary.starts_with("not linearizable"), "{anomaly}");
    }
}

#[test]
fn a_delete_resets_the_version() {
    let write = |from, value, version| {
        let output = RegisterResult::Written(Some(version));
        done(1, from, from + 1, RegisterOp::Write(value), output)
    };
    let read = |from, output| done(2, from, from + 1, RegisterOp::Read, output);
    let delete = |from, output| done(1, from, from + 1, RegisterOp::Delete, output);
    let nothing = RegisterResult::Found(None);
    let good = [
        delete(0, nothing),
        write(2, 1, 1),
        write(4, 2, 2),
        delete(6, found(2, 2)),
        read(8, nothing),
        write(10, 3, 1),
        unknown(11, RegisterOp::Delete),
        read(12, found(3, 1)),
        read(14, nothing),
        write(16, 4, 1),
        read(18, found(4, 1)),
    ];
    assert_eq!(check::<Register>(&good), Ok(()));
    let bad = [
        // A delete that was lost, one that returned the wrong value, one that took effect twice.
        vec![write(0, 1, 1), delete(2, found(1, 1)), read(4, found(1, 1))],
        vec![write(0, 1, 1), delete(2, nothing)],
        vec![
            unknown(0, RegisterOp::Delete),
            write(1, 1, 1),
            read(3, nothing),
            write(5, 2, 1),
            read(7, nothing),
        ],
        // A write with an unknown outcome reappeared after it was deleted.
        vec![
            unknown(0, RegisterOp::Write(1)),
            read(1, found(1, 1)),
            delete(3, found(1, 1)),
            read(5, found(1, 1)),
        ],
    ];
    for history in bad {
        let anomaly = check::<Register>(&history).expect_err("an anomaly");
        assert!(!anomaly.is_undecided(), "{anomaly}");
    }
}

#[test]
fn a_refused_write_never_took_effect() {
    let refused = Call {
        completion: Completion::Fail { at: ms(1) },
        ..unknown(0, RegisterOp::Write(1))
    };
    let read = done(1, 2, 3, RegisterOp::Read, found(1, 1));
    assert!(check::<Register>(&[refused, read]).is_err());
}

#[test]
fn histories_are_split_by_key() {
    let calls = [
        (1, RegisterOp::Read),
        (2, RegisterOp::Write(5)),
        (1, RegisterOp::Write(6)),
    ]
    .map(|input| Call::<_, RegisterResult> {
        process: 0,
        invoked: ms(0),
        input,
        completion: Completion::Unknown,
    });
    let keys = by_key(&calls, |&(key, ask)| (key, ask));
    assert_eq!(keys[&1].len(), 2);
    assert_eq!(keys[&2][0].input, RegisterOp::Write(5));
}

/// A history of eight clients in which every fifth call has an unknown outcome, half of those
/// without effect.
fn long(calls: u64, versions: bool, deletes: bool) -> Vec<RegisterCall> {
    let mut state = None;
    let mut history = Vec::new();
    for number in 0..calls {
        let input = match number % 3 {
            _ if deletes && number % 11 == 0 => RegisterOp::Delete,
            0 => RegisterOp::Write(number),
            1 => RegisterOp::Read,
            _ => RegisterOp::CompareAndSet {
                expected: state.map(|(value, _)| value),
                new: number,
            },
        };
        let (from, until) = (number * 10, number * 10 + 45);
        if number % 5 == 0 {
            if number % 2 == 0 {
                state = Register::step(&state, &input, None).expect("a step");
            }
            history.push(unknown(from, input));
            continue;
        }
        let before = state;
        state = Register::step(&state, &input, None).expect("a step");
        let output = match input {
            RegisterOp::Read | RegisterOp::Delete => RegisterResult::Found(before),
            _ => RegisterResult::Written(state.map(|(_, version)| version).filter(|_| versions)),
        };
        history.push(done((number % 8) as u32, from, until, input, output));
    }
    history
}

#[test]
fn a_hundred_unknown_calls_are_checked_quickly() {
    for (versions, deletes) in [(false, false), (true, false), (true, true)] {
        let mut history = long(500, versions, deletes);
        assert_eq!(check::<Register>(&history), Ok(()));
        let end = ms(10_000);
        history.push(Call {
            invoked: end,
            ..done(1, 0, 10_001, RegisterOp::Read, found(1, 1))
        });
        let anomaly = check::<Register>(&history).expect_err("a stale read");
        assert!(!anomaly.is_undecided(), "{anomaly}");
    }
}

/// A register without versions.
pub(super) struct Plain;

impl Model for Plain {
    type Input = RegisterOp;
    type Output = RegisterResult;
    type State = Option<u64>;

    fn step(
        state: &Option<u64>,
        input: &RegisterOp,
        output: Option<&RegisterResult>,
    ) -> Option<Option<u64>> {
        let differs =
            matches!(input, RegisterOp::CompareAndSet { expected, .. } if expected != state);
        let fits = match output {
            None => true,
            Some(RegisterResult::Found(found)) => found.map(|(value, _)| value) == *state,
            Some(RegisterResult::Written(_)) => !differs,
            Some(RegisterResult::Mismatch) => differs,
        };
        let next = match input {
            RegisterOp::Delete => None,
            _ => input.writes().filter(|_| !differs).or(*state),
        };
        fits.then_some(next)
    }
}

#[test]
fn an_oversized_search_is_undecided() {
    let crowd = |index: u64| {
        done(
            index as u32,
            index,
            1000 + index,
            RegisterOp::Write(index),
            WRITTEN,
        )
    };
    let history: Vec<_> = (0..40).map(crowd).collect();
    let verdict = check::<Plain>(&history).expect_err("too much");
    assert!(verdict.is_undecided(), "{verdict}");
}

/// Whether any order of the calls is valid, by exhaustive search.
pub(crate) fn has_valid_order<M: Model>(
    calls: &[Call<M::Input, M::Output>],
    state: &M::State,
    left: &mut Vec<usize>,
) -> bool {
    let ended = |index: usize| match calls[index].completion {
        Completion::Ok { at, .. } => at,
        _ => Duration::MAX,
    };
    if left.iter().all(|&index| ended(index) == Duration::MAX) {
        return true;
    }
    (0..left.len()).any(|place| {
        let index = left.remove(place);
        let first = left
            .iter()
            .all(|&other| calls[index].invoked <= ended(other));
        let output = match &calls[index].completion {
            Completion::Ok { output, .. } => Some(output),
            _ => None,
        };
        let good = first
            && M::step(state, &calls[index].input, output)
                .is_some_and(|state| has_valid_order::<M>(calls, &state, left));
        left.insert(place, index);
        good
    })
}

/// Short histories in which each call has a linearization point, and some results are wrong.
fn short_histories() -> impl Strategy<Value = Vec<RegisterCall>> {
    let ask = prop_oneof![
        2 => Just(RegisterOp::Read),
        2 => (0..4_u64).prop_map(RegisterOp::Write),
        1 => Just(RegisterOp::Delete),
        1 => (0..4_u64, 0..4_u64).prop_map(|(expected, new)| swap(expected, new)),
    ];
    let call = (ask, 0..25_u64, 0..25_u64, 0..10_u8, 0..20_u8);
    prop::collection::vec(call, 1..8).prop_map(|calls| {
        let mut state = None;
        let mut history = Vec::new();
        for (point, (input, early, late, outcome, wrong)) in calls.into_iter().enumerate() {
            let point = 100 + 10 * point as u64;
            if outcome == 0 {
                history.push(unknown(point - early, input));
                continue;
            }
            let next = Register::step(&state, &input, None).expect("a step");
            let output = match input {
                RegisterOp::Read | RegisterOp::Delete if wrong == 0 => found(1, 1),
                RegisterOp::Read | RegisterOp::Delete => RegisterResult::Found(state),
                _ if (next == state) != (wrong == 1) => RegisterResult::Mismatch,
                _ => RegisterResult::Written(
                    next.map(|(_, version)| version).filter(|_| late % 2 == 0),
                ),
            };
            state = next;
            if outcome == 1 {
                history.push(unknown(point - early, input));
            } else {
                history.push(done(0, point - early, point + late, input, output));
            }
        }
        history
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn agrees_with_exhaustive_search(history in short_histories()) {
        let all = || (0..history.len()).collect();
        let versioned = has_valid_order::<Register>(&history, &None, &mut all());
        prop_assert_eq!(check::<Register>(&history).is_ok(), versioned);
        let plain = has_valid_order::<Plain>(&history, &None, &mut all());
        prop_assert_eq!(check::<Plain>(&history).is_ok(), plain);
    }
}
