//! Tests with one invalid history per anomaly, and a comparison with exhaustive search.

use proptest::prelude::*;

use super::super::linearizable::{Model, tests::has_valid_order};
use super::super::ms;
use super::*;

fn append(key: u32, value: u64) -> MicroOp {
    MicroOp::Append { key, value }
}

fn read(key: u32, values: &[u64]) -> MicroOp {
    MicroOp::Read {
        key,
        values: Some(values.to_vec()),
    }
}

fn invocation(micros: &[MicroOp]) -> Vec<MicroOp> {
    let ask = |op: &MicroOp| match op {
        MicroOp::Read { key, .. } => MicroOp::Read {
            key: *key,
            values: None,
        },
        MicroOp::Append { .. } => op.clone(),
    };
    micros.iter().map(ask).collect()
}

fn done(from: u64, until: u64, micros: &[MicroOp]) -> Transaction {
    let end = Completion::Ok {
        at: ms(until),
        output: micros.to_vec(),
    };
    Call {
        process: 0,
        invoked: ms(from),
        input: invocation(micros),
        completion: end,
    }
}

/// Transactions that all overlap in time.
fn concurrent<const N: usize>(transactions: [&[MicroOp]; N]) -> Vec<Transaction> {
    transactions.map(|micros| done(0, 100, micros)).into()
}

fn anomaly(calls: &[Transaction]) -> String {
    check(calls).expect_err("an anomaly").summary
}

#[test]
fn serializable_histories_pass() {
    let unknown = |micros: &[MicroOp]| Call {
        completion: Completion::Unknown,
        ..done(5, 0, micros)
    };
    let good = [
        done(0, 10, &[append(1, 1), read(1, &[1]), append(1, 2)]),
        done(5, 15, &[read(1, &[]), append(2, 1)]),
        unknown(&[append(1, 3), append(3, 1)]),
        unknown(&[append(1, 4)]),
        done(
            20,
            30,
            &[read(1, &[1, 2]), append(1, 5), read(1, &[1, 2, 5])],
        ),
        done(
            40,
            50,
            &[read(1, &[1, 2, 5, 3]), read(3, &[1]), read(9, &[])],
        ),
    ];
    assert_eq!(check(&good), Ok(()));
}

#[test]
fn anomalies_without_cycles_are_named() {
    let writer = done(0, 1, &[append(1, 1)]);
    let refused = Call {
        completion: Completion::Fail { at: ms(1) },
        ..writer.clone()
    };
    let after = |micros: &[MicroOp]| done(2, 3, micros);
    let bad = [
        ("internal", vec![done(0, 1, &[append(1, 1), read(1, &[])])]),
        (
            "internal",
            vec![writer.clone(), after(&[read(1, &[1]), read(1, &[])])],
        ),
        ("G1a", vec![refused, after(&[read(1, &[1])])]),
        ("never appended", vec![after(&[read(1, &[1])])]),
        (
            "duplicate",
            vec![writer.clone(), after(&[read(1, &[1, 1])])],
        ),
        ("lost append", vec![writer.clone(), after(&[read(1, &[])])]),
        ("the workload", vec![writer.clone(), writer]),
    ];
    for (name, history) in bad {
        assert!(
            anomaly(&history).starts_with(name),
            "{name}: {}",
            anomaly(&history)
        );
    }
    let forked = concurrent([
        &[append(1, 1)],
        &[append(1, 2)],
        &[read(1, &[1, 2])],
        &[read(1, &[2])],
    ]);
    assert!(anomaly(&forked).starts_with("incompatible orders"));
}

#[test]
fn each_cycle_anomaly_is_named() {
    let crossed = concurrent([
        &[append(1, 1), append(2, 1)],
        &[append(1, 2), append(2, 2)],
        &[read(1, &[1, 2])],
        &[read(2, &[2, 1])],
    ]);
    assert!(anomaly(&crossed).starts_with("G0:"));
    let informed = concurrent([
        &[append(1, 1), read(2, &[1])],
        &[append(2, 1), read(1, &[1])],
    ]);
    assert!(anomaly(&informed).starts_with("G1c:"));
    let torn = concurrent([
        &[append(1, 1), append(2, 1)],
        &[read(1, &[1]), read(2, &[])],
        &[read(2, &[1])],
    ]);
    assert!(anomaly(&torn).starts_with("G-single:"));
    let skewed = concurrent([&[read(1, &[]), append(2, 1)], &[read(2, &[]), append(1, 1)]]);
    assert!(anomaly(&skewed).starts_with("G2:"));
    assert_eq!(check(&skewed).expect_err("a cycle").evidence.len(), 2);
}

#[test]
fn each_realtime_cycle_anomaly_is_named() {
    let overwritten = [
        done(0, 1, &[append(1, 1)]),
        done(2, 3, &[append(1, 2)]),
        done(4, 5, &[read(1, &[2, 1])]),
    ];
    assert!(anomaly(&overwritten).starts_with("G0-realtime:"));
    let future_read = [done(0, 1, &[read(1, &[1])]), done(2, 3, &[append(1, 1)])];
    assert!(anomaly(&future_read).starts_with("G1c-realtime:"));
    let stale = [
        done(0, 1, &[append(1, 1)]),
        done(2, 3, &[read(1, &[])]),
        done(4, 5, &[read(1, &[1])]),
    ];
    assert!(anomaly(&stale).starts_with("G-single-realtime:"));
    assert_eq!(check(&stale).expect_err("a cycle").evidence.len(), 2);
    let skewed = [
        done(0, 1, &[append(2, 1)]),
        done(0, 9, &[append(1, 1), read(2, &[])]),
        done(2, 3, &[read(1, &[])]),
    ];
    assert!(anomaly(&skewed).starts_with("G2-realtime:"));
}

/// A model that executes transactions serially.
struct Lists;

impl Model for Lists {
    type Input = Vec<MicroOp>;
    type Output = Vec<MicroOp>;
    type State = BTreeMap<u32, Vec<u64>>;

    fn step(
        state: &Self::State,
        input: &Vec<MicroOp>,
        output: Option<&Vec<MicroOp>>,
    ) -> Option<Self::State> {
        let mut state = state.clone();
        let response = run(&mut state, input);
        output
            .is_none_or(|output| *output == response)
            .then_some(state)
    }
}

fn run(lists: &mut BTreeMap<u32, Vec<u64>>, input: &[MicroOp]) -> Vec<MicroOp> {
    let step = |op: &MicroOp| match op {
        MicroOp::Append { key, value } => {
            lists.entry(*key).or_default().push(*value);
            op.clone()
        }
        MicroOp::Read { key, .. } => read(*key, lists.get(key).map_or(&[], Vec::as_slice)),
    };
    input.iter().map(step).collect()
}

/// Histories of serially executed transactions with random overlap. If `wrong`, some transactions
/// read a stale state.
fn histories(wrong: bool) -> impl Strategy<Value = Vec<Transaction>> {
    let op = (any::<bool>(), 0..3_u32);
    let micros = prop::collection::vec(op, 1..4);
    let transaction = (micros, 0..25_u64, 0..25_u64, 0..12_u8, 0..4_usize);
    prop::collection::vec(transaction, 1..7).prop_map(move |transactions| {
        let mut states = vec![BTreeMap::new()];
        let mut history = Vec::new();
        let mut value = 0;
        for (point, (micros, early, late, outcome, age)) in transactions.into_iter().enumerate() {
            let mut make_op = |(write, key)| {
                value += 1;
                if write {
                    append(key, value)
                } else {
                    MicroOp::Read { key, values: None }
                }
            };
            let input: Vec<_> = micros.into_iter().map(&mut make_op).collect();
            let point = 100 + 10 * point as u64;
            let mut state = states.last().expect("a state").clone();
            let mut output = run(&mut state, &input);
            if wrong && age > 0 {
                let mut old = states[states.len().saturating_sub(age)].clone();
                output = run(&mut old, &input);
            }
            let end = match outcome {
                0 | 1 => Completion::Unknown,
                2 => Completion::Fail {
                    at: ms(point + late),
                },
                _ => Completion::Ok {
                    at: ms(point + late),
                    output,
                },
            };
            if outcome != 0 && outcome != 2 {
                states.push(state);
            }
            history.push(Call {
                process: 0,
                invoked: ms(point - early),
                input,
                completion: end,
            });
        }
        history
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn serial_histories_are_accepted(history in histories(false)) {
        prop_assert_eq!(check(&history), Ok(()));
    }

    #[test]
    fn agrees_with_exhaustive_search(history in histories(true)) {
        let took = |index: &usize| !matches!(history[*index].completion, Completion::Fail { .. });
        let mut all = (0..history.len()).filter(took).collect();
        let good = has_valid_order::<Lists>(&history, &BTreeMap::new(), &mut all);
        let verdict = check(&history);
        prop_assert_eq!(verdict.is_ok(), good, "{:?}", verdict);
    }
}

/// Ten thousand transactions, each overlapping a few others.
#[test]
fn long_histories_are_checked_quickly() {
    let mut lists = BTreeMap::new();
    let mut history = Vec::new();
    for number in 0..10_000_u64 {
        let key = (number / 100) as u32;
        let input = [
            append(key, number),
            MicroOp::Read {
                key: key / 2,
                values: None,
            },
        ];
        let output = run(&mut lists, &input);
        history.push(done(number * 10, number * 10 + 35, &output));
    }
    assert_eq!(check(&history), Ok(()));
    history.push(done(200_000, 200_001, &[read(0, &[0])]));
    assert!(anomaly(&history).starts_with("G-single-realtime:"));
}
