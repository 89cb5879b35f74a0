//! The checker for a grow-only set: every acknowledged element stays, and no other appears.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::{Anomaly, describe};
use crate::history::{Call, Completion};

type Add = Call<u64, ()>;
type Read = Call<(), Vec<u64>>;

/// A successful read, with its elements indexed.
struct CompletedRead<'a> {
    call: &'a Read,
    ended: Duration,
    elements: HashSet<u64>,
}

/// Checks that each element is in every read invoked after it was known to be present, and in no
/// read that completed before it was added.
pub(crate) fn check(adds: &[Add], reads: &[Read]) -> Result<(), Anomaly> {
    let completed = completed_reads(reads)?;
    let added: HashMap<u64, &Add> = adds.iter().map(|add| (add.input, add)).collect();
    // When each element was known to be present: its add was acknowledged, or a read returned it.
    let mut present_since: HashMap<u64, Duration> = HashMap::new();
    let mut mark_present = |element, at: Duration| {
        let known = present_since.entry(element).or_insert(at);
        *known = at.min(*known);
    };
    for add in adds {
        if let Completion::Ok { at, .. } = add.completion {
            mark_present(add.input, at);
        }
    }
    for response in &completed {
        for &element in &response.elements {
            match added.get(&element) {
                None => return Err(anomaly("was never added", element, None, &[response])),
                Some(add) if matches!(add.completion, Completion::Fail { .. }) => {
                    return Err(anomaly(
                        "is present although its add was refused",
                        element,
                        Some(add),
                        &[response],
                    ));
                }
                Some(add) if response.ended < add.invoked => {
                    return Err(anomaly(
                        "was read before it was added",
                        element,
                        Some(add),
                        &[response],
                    ));
                }
                Some(_) => mark_present(element, response.ended),
            }
        }
    }
    for add in adds {
        let Some(&since) = present_since.get(&add.input) else {
            continue;
        };
        let missed = |response: &&CompletedRead<'_>| {
            since < response.call.invoked && !response.elements.contains(&add.input)
        };
        if let Some(missing) = completed.iter().find(missed) {
            return Err(classify_missing(add, missing, &completed));
        }
    }
    Ok(())
}

/// The successful reads, in invocation order.
fn completed_reads(reads: &[Read]) -> Result<Vec<CompletedRead<'_>>, Anomaly> {
    let mut completed = Vec::new();
    for call in reads {
        let Completion::Ok { at, output } = &call.completion else {
            continue;
        };
        let elements: HashSet<u64> = output.iter().copied().collect();
        if elements.len() < output.len() {
            return Err(Anomaly::new(
                "a read contains an element twice",
                [describe(call)],
            ));
        }
        completed.push(CompletedRead {
            call,
            ended: *at,
            elements,
        });
    }
    completed.sort_by_key(|response| response.call.invoked);
    Ok(completed)
}

/// Names the anomaly for an element that the read `missing` should have contained.
fn classify_missing(
    add: &Add,
    missing: &CompletedRead<'_>,
    completed: &[CompletedRead<'_>],
) -> Anomaly {
    let element = add.input;
    let shows = |response: &&CompletedRead<'_>| response.elements.contains(&element);
    let before = completed
        .iter()
        .filter(shows)
        .find(|response| response.ended < missing.call.invoked);
    let after = completed
        .iter()
        .filter(shows)
        .find(|response| missing.ended < response.call.invoked);
    match (before, after) {
        (_, None) => anomaly("is lost", element, Some(add), &[missing]),
        (Some(before), Some(after)) => {
            let reads = [before, missing, after];
            anomaly("was resurrected", element, Some(add), &reads)
        }
        (None, Some(after)) => {
            let reads = [missing, after];
            anomaly("was missing from a stale read", element, Some(add), &reads)
        }
    }
}

fn anomaly(
    summary: &str,
    element: u64,
    add: Option<&Add>,
    reads: &[&CompletedRead<'_>],
) -> Anomaly {
    let read = |response: &&CompletedRead<'_>| {
        let shows = if response.elements.contains(&element) {
            "contains it"
        } else {
            "does not contain it"
        };
        let Read {
            process, invoked, ..
        } = response.call;
        format!(
            "process {process}, {invoked:.6?} to {:.6?}: a read {shows}",
            response.ended
        )
    };
    let evidence = add.map(describe).into_iter().chain(reads.iter().map(read));
    Anomaly::new(format!("element {element} {summary}"), evidence)
}

#[cfg(test)]
mod tests {
    use super::super::ms;
    use super::*;

    fn add(from: u64, element: u64, end: Completion<()>) -> Add {
        Call {
            process: 1,
            invoked: ms(from),
            input: element,
            completion: end,
        }
    }

    fn added(from: u64, until: u64, element: u64) -> Add {
        let at = ms(until);
        add(from, element, Completion::Ok { at, output: () })
    }

    fn read(from: u64, until: u64, elements: &[u64]) -> Read {
        Call {
            process: 2,
            invoked: ms(from),
            input: (),
            completion: Completion::Ok {
                at: ms(until),
                output: elements.to_vec(),
            },
        }
    }

    fn summary(adds: &[Add], reads: &[Read]) -> String {
        check(adds, reads).expect_err("an anomaly").summary
    }

    #[test]
    fn in_flight_adds_may_or_may_not_be_visible() {
        let adds = [
            added(0, 10, 1),
            add(0, 2, Completion::Unknown),
            add(0, 3, Completion::Unknown),
            add(0, 4, Completion::Fail { at: ms(5) }),
        ];
        let reads = [
            read(1, 5, &[]),
            read(2, 6, &[1]),
            read(5, 8, &[1]),
            read(20, 21, &[2, 1]),
        ];
        assert_eq!(check(&adds, &reads), Ok(()));
    }

    #[test]
    fn each_anomaly_is_named() {
        let single = [added(0, 10, 1)];
        assert_eq!(summary(&single, &[read(11, 12, &[])]), "element 1 is lost");
        let later = [read(11, 12, &[]), read(13, 14, &[1])];
        assert_eq!(
            summary(&single, &later),
            "element 1 was missing from a stale read"
        );
        let unknown = [add(0, 1, Completion::Unknown)];
        let back = [read(1, 2, &[1]), read(3, 4, &[]), read(5, 6, &[1])];
        assert_eq!(summary(&unknown, &back), "element 1 was resurrected");
        assert_eq!(summary(&unknown, &back[..2]), "element 1 is lost");
        assert_eq!(
            summary(&[], &[read(0, 1, &[7])]),
            "element 7 was never added"
        );
        let early = [read(0, 1, &[1])];
        let refused = [add(0, 1, Completion::Fail { at: ms(5) })];
        assert_eq!(
            summary(&refused, &early),
            "element 1 is present although its add was refused"
        );
        let future = [added(2, 3, 1)];
        assert_eq!(
            summary(&future, &early),
            "element 1 was read before it was added"
        );
        let twice = [read(11, 12, &[1, 1])];
        assert_eq!(summary(&single, &twice), "a read contains an element twice");
    }
}
