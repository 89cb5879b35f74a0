//! One bad history for every anomaly, and a search through all orders to compare with.

use proptest::prelude::*;

use super::super::linearizable::{Model, tests::explained};
use super::super::ms;
use super::*;

fn append(key: u32, value: u64) -> Micro {
    Micro::Append { key, value }
}

fn read(key: u32, values: &[u64]) -> Micro {
    Micro::Read {
        key,
        values: Some(values.to_vec()),
    }
}

fn asked(micros: &[Micro]) -> Vec<Micro> {
    let ask = |micro: &Micro| match micro {
        Micro::Read { key, .. } => Micro::Read {
            key: *key,
            values: None,
        },
        Micro::Append { .. } => micro.clone(),
    };
    micros.iter().map(ask).collect()
}

fn done(from: u64, until: u64, micros: &[Micro]) -> Transaction {
    let end = End::Done {
        at: ms(until),
        output: micros.to_vec(),
    };
    Call {
        process: 0,
        invoked: ms(from),
        input: asked(micros),
        end,
    }
}

/// All at the same time.
fn together<const N: usize>(transactions: [&[Micro]; N]) -> Vec<Transaction> {
    transactions.map(|micros| done(0, 100, micros)).into()
}

fn fault(calls: &[Transaction]) -> String {
    check(calls).expect_err("a violation").what
}

#[test]
fn transactions_with_an_order_pass() {
    let unknown = |micros: &[Micro]| Call {
        end: End::Unknown,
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
fn what_reads_tell_by_themselves_is_named() {
    let writer = done(0, 1, &[append(1, 1)]);
    let refused = Call {
        end: End::Refused { at: ms(1) },
        ..writer.clone()
    };
    let after = |micros: &[Micro]| done(2, 3, micros);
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
            fault(&history).starts_with(name),
            "{name}: {}",
            fault(&history)
        );
    }
    let forked = together([
        &[append(1, 1)],
        &[append(1, 2)],
        &[read(1, &[1, 2])],
        &[read(1, &[2])],
    ]);
    assert!(fault(&forked).starts_with("incompatible orders"));
}

#[test]
fn each_cycle_has_its_name() {
    let crossed = together([
        &[append(1, 1), append(2, 1)],
        &[append(1, 2), append(2, 2)],
        &[read(1, &[1, 2])],
        &[read(2, &[2, 1])],
    ]);
    assert!(fault(&crossed).starts_with("G0:"));
    let informed = together([
        &[append(1, 1), read(2, &[1])],
        &[append(2, 1), read(1, &[1])],
    ]);
    assert!(fault(&informed).starts_with("G1c:"));
    let torn = together([
        &[append(1, 1), append(2, 1)],
        &[read(1, &[1]), read(2, &[])],
        &[read(2, &[1])],
    ]);
    assert!(fault(&torn).starts_with("G-single:"));
    let skewed = together([&[read(1, &[]), append(2, 1)], &[read(2, &[]), append(1, 1)]]);
    assert!(fault(&skewed).starts_with("G2:"));
    assert_eq!(check(&skewed).expect_err("a cycle").evidence.len(), 2);
}

#[test]
fn each_cycle_through_time_has_its_name() {
    let overwritten = [
        done(0, 1, &[append(1, 1)]),
        done(2, 3, &[append(1, 2)]),
        done(4, 5, &[read(1, &[2, 1])]),
    ];
    assert!(fault(&overwritten).starts_with("G0-realtime:"));
    let foreseen = [done(0, 1, &[read(1, &[1])]), done(2, 3, &[append(1, 1)])];
    assert!(fault(&foreseen).starts_with("G1c-realtime:"));
    let stale = [
        done(0, 1, &[append(1, 1)]),
        done(2, 3, &[read(1, &[])]),
        done(4, 5, &[read(1, &[1])]),
    ];
    assert!(fault(&stale).starts_with("G-single-realtime:"));
    assert_eq!(check(&stale).expect_err("a cycle").evidence.len(), 2);
    let skewed = [
        done(0, 1, &[append(2, 1)]),
        done(0, 9, &[append(1, 1), read(2, &[])]),
        done(2, 3, &[read(1, &[])]),
    ];
    assert!(fault(&skewed).starts_with("G2-realtime:"));
}

/// Lists of one store that runs one transaction after the other.
struct Lists;

impl Model for Lists {
    type Input = Vec<Micro>;
    type Output = Vec<Micro>;
    type State = BTreeMap<u32, Vec<u64>>;

    fn step(
        state: &Self::State,
        input: &Vec<Micro>,
        output: Option<&Vec<Micro>>,
    ) -> Option<Self::State> {
        let mut state = state.clone();
        let answer = run(&mut state, input);
        output
            .is_none_or(|output| *output == answer)
            .then_some(state)
    }
}

fn run(lists: &mut BTreeMap<u32, Vec<u64>>, input: &[Micro]) -> Vec<Micro> {
    let step = |micro: &Micro| match micro {
        Micro::Append { key, value } => {
            lists.entry(*key).or_default().push(*value);
            micro.clone()
        }
        Micro::Read { key, .. } => read(*key, lists.get(key).map_or(&[], Vec::as_slice)),
    };
    input.iter().map(step).collect()
}

/// Transactions that ran one after the other, and overlap by chance. `wrong` ones read or wrote
/// at another moment than the rest of them.
fn histories(wrong: bool) -> impl Strategy<Value = Vec<Transaction>> {
    let micro = (any::<bool>(), 0..3_u32);
    let micros = prop::collection::vec(micro, 1..4);
    let transaction = (micros, 0..25_u64, 0..25_u64, 0..12_u8, 0..4_usize);
    prop::collection::vec(transaction, 1..7).prop_map(move |transactions| {
        let mut states = vec![BTreeMap::new()];
        let mut history = Vec::new();
        let mut value = 0;
        for (point, (micros, early, late, fate, age)) in transactions.into_iter().enumerate() {
            let mut one = |(write, key)| {
                value += 1;
                if write {
                    append(key, value)
                } else {
                    Micro::Read { key, values: None }
                }
            };
            let input: Vec<_> = micros.into_iter().map(&mut one).collect();
            let point = 100 + 10 * point as u64;
            let mut state = states.last().expect("a state").clone();
            let mut output = run(&mut state, &input);
            if wrong && age > 0 {
                let mut old = states[states.len().saturating_sub(age)].clone();
                output = run(&mut old, &input);
            }
            let end = match fate {
                0 | 1 => End::Unknown,
                2 => End::Refused {
                    at: ms(point + late),
                },
                _ => End::Done {
                    at: ms(point + late),
                    output,
                },
            };
            if fate != 0 && fate != 2 {
                states.push(state);
            }
            history.push(Call {
                process: 0,
                invoked: ms(point - early),
                input,
                end,
            });
        }
        history
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn what_ran_one_after_the_other_is_accepted(history in histories(false)) {
        prop_assert_eq!(check(&history), Ok(()));
    }

    #[test]
    fn agrees_with_trying_all_orders(history in histories(true)) {
        let took = |index: &usize| !matches!(history[*index].end, End::Refused { .. });
        let mut all = (0..history.len()).filter(took).collect();
        let good = explained::<Lists>(&history, &BTreeMap::new(), &mut all);
        let verdict = check(&history);
        prop_assert_eq!(verdict.is_ok(), good, "{:?}", verdict);
    }
}

/// Ten thousand transactions, of which each overlaps with some others.
#[test]
fn long_histories_take_no_time_good_or_bad() {
    let mut lists = BTreeMap::new();
    let mut history = Vec::new();
    for number in 0..10_000_u64 {
        let key = (number / 100) as u32;
        let input = [
            append(key, number),
            Micro::Read {
                key: key / 2,
                values: None,
            },
        ];
        let output = run(&mut lists, &input);
        history.push(done(number * 10, number * 10 + 35, &output));
    }
    assert_eq!(check(&history), Ok(()));
    history.push(done(200_000, 200_001, &[read(0, &[0])]));
    assert!(fault(&history).starts_with("G-single-realtime:"));
}
