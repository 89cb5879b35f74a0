//! Histories known good and known bad, and a search through all orders to compare with.

use proptest::prelude::*;

use super::super::ms;
use super::*;

type Told = Call<Ask, Answer>;

fn done(process: u32, from: u64, until: u64, input: Ask, output: Answer) -> Told {
    let at = ms(until);
    Call {
        process,
        invoked: ms(from),
        input,
        end: End::Done { at, output },
    }
}

fn unknown(from: u64, input: Ask) -> Told {
    Call {
        process: 9,
        invoked: ms(from),
        input,
        end: End::Unknown,
    }
}

fn swap(expected: u64, new: u64) -> Ask {
    Ask::CompareAndSet {
        expected: Some(expected),
        new,
    }
}

const WRITTEN: Answer = Answer::Written(None);

fn found(value: u64, version: i64) -> Answer {
    Answer::Found(Some((value, version)))
}

#[test]
fn calls_under_way_and_unknown_ones_may_take_effect_at_any_time() {
    let good = [
        done(1, 0, 10, Ask::Write(1), WRITTEN),
        done(2, 1, 2, Ask::Read, Answer::Found(None)),
        done(2, 3, 4, Ask::Read, found(1, 1)),
        unknown(5, Ask::Write(2)),
        unknown(5, Ask::Write(3)),
        unknown(5, swap(8, 9)),
        done(1, 11, 12, Ask::Read, found(1, 1)),
        done(1, 50, 51, Ask::Read, found(2, 2)),
        done(1, 52, 53, swap(1, 4), Answer::Differed),
        done(1, 54, 55, swap(2, 4), Answer::Written(Some(3))),
    ];
    assert_eq!(check::<Register>(&good), Ok(()));
}

#[test]
fn what_fits_into_no_order_is_named() {
    let write = |process, from, value| done(process, from, from + 1, Ask::Write(value), WRITTEN);
    let bad = [
        // A stale read, a lost write, a read from the future, a swap that should have failed.
        vec![
            write(1, 0, 1),
            write(1, 2, 2),
            done(2, 4, 5, Ask::Read, found(1, 1)),
        ],
        vec![
            write(1, 0, 1),
            write(1, 2, 2),
            done(2, 4, 5, Ask::Read, found(2, 1)),
        ],
        vec![done(2, 0, 1, Ask::Read, found(1, 1)), write(1, 2, 1)],
        vec![write(1, 0, 1), done(1, 2, 3, swap(2, 3), WRITTEN)],
        // An unknown write takes effect once.
        vec![
            unknown(0, Ask::Write(1)),
            done(2, 1, 2, Ask::Read, found(1, 1)),
            write(2, 3, 2),
            done(2, 5, 6, Ask::Read, found(1, 3)),
        ],
    ];
    for history in bad {
        let violation = check::<Register>(&history).expect_err("a violation");
        assert!(!violation.is_undecided());
        assert!(
            violation.what.starts_with("not linearizable"),
            "{violation}"
        );
    }
}

#[test]
fn a_deleted_register_begins_anew() {
    let write = |from, value, version| {
        let output = Answer::Written(Some(version));
        done(1, from, from + 1, Ask::Write(value), output)
    };
    let read = |from, output| done(2, from, from + 1, Ask::Read, output);
    let delete = |from, output| done(1, from, from + 1, Ask::Delete, output);
    let nothing = Answer::Found(None);
    let good = [
        delete(0, nothing),
        write(2, 1, 1),
        write(4, 2, 2),
        delete(6, found(2, 2)),
        read(8, nothing),
        write(10, 3, 1),
        unknown(11, Ask::Delete),
        read(12, found(3, 1)),
        read(14, nothing),
        write(16, 4, 1),
        read(18, found(4, 1)),
    ];
    assert_eq!(check::<Register>(&good), Ok(()));
    let bad = [
        // It was lost, it was answered by another row, it took effect twice.
        vec![write(0, 1, 1), delete(2, found(1, 1)), read(4, found(1, 1))],
        vec![write(0, 1, 1), delete(2, nothing)],
        vec![
            unknown(0, Ask::Delete),
            write(1, 1, 1),
            read(3, nothing),
            write(5, 2, 1),
            read(7, nothing),
        ],
        // A write that nobody answered returned after it was deleted.
        vec![
            unknown(0, Ask::Write(1)),
            read(1, found(1, 1)),
            delete(3, found(1, 1)),
            read(5, found(1, 1)),
        ],
    ];
    for history in bad {
        let violation = check::<Register>(&history).expect_err("a violation");
        assert!(!violation.is_undecided(), "{violation}");
    }
}

#[test]
fn a_refused_write_never_took_effect() {
    let refused = Call {
        end: End::Refused { at: ms(1) },
        ..unknown(0, Ask::Write(1))
    };
    let read = done(1, 2, 3, Ask::Read, found(1, 1));
    assert!(check::<Register>(&[refused, read]).is_err());
}

#[test]
fn keys_are_parted() {
    let calls =
        [(1, Ask::Read), (2, Ask::Write(5)), (1, Ask::Write(6))].map(|input| Call::<_, Answer> {
            process: 0,
            invoked: ms(0),
            input,
            end: End::Unknown,
        });
    let keys = by_key(&calls, |&(key, ask)| (key, ask));
    assert_eq!(keys[&1].len(), 2);
    assert_eq!(keys[&2][0].input, Ask::Write(5));
}

/// A history of eight clients in which every fifth call has an unknown outcome, half of those
/// without effect.
fn long(calls: u64, versions: bool, deletes: bool) -> Vec<Told> {
    let mut state = None;
    let mut history = Vec::new();
    for number in 0..calls {
        let input = match number % 3 {
            _ if deletes && number % 11 == 0 => Ask::Delete,
            0 => Ask::Write(number),
            1 => Ask::Read,
            _ => Ask::CompareAndSet {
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
            Ask::Read | Ask::Delete => Answer::Found(before),
            _ => Answer::Written(state.map(|(_, version)| version).filter(|_| versions)),
        };
        history.push(done((number % 8) as u32, from, until, input, output));
    }
    history
}

#[test]
fn a_hundred_unknown_calls_take_no_time() {
    for (versions, deletes) in [(false, false), (true, false), (true, true)] {
        let mut history = long(500, versions, deletes);
        assert_eq!(check::<Register>(&history), Ok(()));
        let end = ms(10_000);
        history.push(Call {
            invoked: end,
            ..done(1, 0, 10_001, Ask::Read, found(1, 1))
        });
        let violation = check::<Register>(&history).expect_err("a stale read");
        assert!(!violation.is_undecided(), "{violation}");
    }
}

/// A register that tells no versions.
pub(super) struct Plain;

impl Model for Plain {
    type Input = Ask;
    type Output = Answer;
    type State = Option<u64>;

    fn step(state: &Option<u64>, input: &Ask, output: Option<&Answer>) -> Option<Option<u64>> {
        let differs = matches!(input, Ask::CompareAndSet { expected, .. } if expected != state);
        let fits = match output {
            None => true,
            Some(Answer::Found(found)) => found.map(|(value, _)| value) == *state,
            Some(Answer::Written(_)) => !differs,
            Some(Answer::Differed) => differs,
        };
        let next = match input {
            Ask::Delete => None,
            _ => input.writes().filter(|_| !differs).or(*state),
        };
        fits.then_some(next)
    }
}

#[test]
fn a_search_without_end_is_given_up_and_no_pass() {
    let crowd = |index: u64| {
        done(
            index as u32,
            index,
            1000 + index,
            Ask::Write(index),
            WRITTEN,
        )
    };
    let history: Vec<_> = (0..40).map(crowd).collect();
    let verdict = check::<Plain>(&history).expect_err("too much");
    assert!(verdict.is_undecided(), "{verdict}");
}

/// Whether any order of the calls explains them: tries all.
pub(crate) fn explained<M: Model>(
    calls: &[Call<M::Input, M::Output>],
    state: &M::State,
    left: &mut Vec<usize>,
) -> bool {
    let ended = |index: usize| match calls[index].end {
        End::Done { at, .. } => at,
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
        let output = match &calls[index].end {
            End::Done { output, .. } => Some(output),
            _ => None,
        };
        let good = first
            && M::step(state, &calls[index].input, output)
                .is_some_and(|state| explained::<M>(calls, &state, left));
        left.insert(place, index);
        good
    })
}

/// A few calls, each with a point at which it takes effect; some answers are wrong.
fn few() -> impl Strategy<Value = Vec<Told>> {
    let ask = prop_oneof![
        2 => Just(Ask::Read),
        2 => (0..4_u64).prop_map(Ask::Write),
        1 => Just(Ask::Delete),
        1 => (0..4_u64, 0..4_u64).prop_map(|(expected, new)| swap(expected, new)),
    ];
    let call = (ask, 0..25_u64, 0..25_u64, 0..10_u8, 0..20_u8);
    prop::collection::vec(call, 1..8).prop_map(|calls| {
        let mut state = None;
        let mut history = Vec::new();
        for (point, (input, early, late, fate, wrong)) in calls.into_iter().enumerate() {
            let point = 100 + 10 * point as u64;
            if fate == 0 {
                history.push(unknown(point - early, input));
                continue;
            }
            let next = Register::step(&state, &input, None).expect("a step");
            let output = match input {
                Ask::Read | Ask::Delete if wrong == 0 => found(1, 1),
                Ask::Read | Ask::Delete => Answer::Found(state),
                _ if (next == state) != (wrong == 1) => Answer::Differed,
                _ => Answer::Written(next.map(|(_, version)| version).filter(|_| late % 2 == 0)),
            };
            state = next;
            if fate == 1 {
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
    fn agrees_with_trying_all_orders(history in few()) {
        let all = || (0..history.len()).collect();
        let versioned = explained::<Register>(&history, &None, &mut all());
        prop_assert_eq!(check::<Register>(&history).is_ok(), versioned);
        let plain = explained::<Plain>(&history, &None, &mut all());
        prop_assert_eq!(check::<Plain>(&history).is_ok(), plain);
    }
}
