//! A set that only grows: what was added stays, and nothing else is in it.
//!
//! Owns the names of what can go wrong with one element. Never compares elements with each other.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::{Violation, told};
use crate::history::{Call, End};

type Add = Call<u64, ()>;
type Read = Call<(), Vec<u64>>;

/// An answered read, ready to be asked.
struct Answer<'a> {
    call: &'a Read,
    ended: Duration,
    elements: HashSet<u64>,
}

/// Every element is in all reads that began after it was surely there, and in none that ended
/// before it was added.
pub(crate) fn check(adds: &[Add], reads: &[Read]) -> Result<(), Violation> {
    let answers = answers(reads)?;
    let added: HashMap<u64, &Add> = adds.iter().map(|add| (add.input, add)).collect();
    // When each element was surely there: its addition was answered, or a read had shown it.
    let mut there: HashMap<u64, Duration> = HashMap::new();
    let mut sure = |element, at: Duration| {
        let known = there.entry(element).or_insert(at);
        *known = at.min(*known);
    };
    for add in adds {
        if let End::Done { at, .. } = add.end {
            sure(add.input, at);
        }
    }
    for answer in &answers {
        for &element in &answer.elements {
            match added.get(&element) {
                None => return Err(shown("was never added", element, None, &[answer])),
                Some(add) if matches!(add.end, End::Refused { .. }) => {
                    return Err(shown(
                        "is there although refused",
                        element,
                        Some(add),
                        &[answer],
                    ));
                }
                Some(add) if answer.ended < add.invoked => {
                    return Err(shown(
                        "was there before it was added",
                        element,
                        Some(add),
                        &[answer],
                    ));
                }
                Some(_) => sure(element, answer.ended),
            }
        }
    }
    for add in adds {
        let Some(&since) = there.get(&add.input) else {
            continue;
        };
        let missed = |answer: &&Answer<'_>| {
            since < answer.call.invoked && !answer.elements.contains(&add.input)
        };
        if let Some(missing) = answers.iter().find(missed) {
            return Err(gone(add, missing, &answers));
        }
    }
    Ok(())
}

/// The answered reads in the order in which they began.
fn answers(reads: &[Read]) -> Result<Vec<Answer<'_>>, Violation> {
    let mut answers = Vec::new();
    for call in reads {
        let End::Done { at, output } = &call.end else {
            continue;
        };
        let elements: HashSet<u64> = output.iter().copied().collect();
        if elements.len() < output.len() {
            return Err(Violation::new(
                "a read shows an element twice",
                [told(call)],
            ));
        }
        answers.push(Answer {
            call,
            ended: *at,
            elements,
        });
    }
    answers.sort_by_key(|answer| answer.call.invoked);
    Ok(answers)
}

/// Names what became of an element that `missing` should have shown.
fn gone(add: &Add, missing: &Answer<'_>, answers: &[Answer<'_>]) -> Violation {
    let element = add.input;
    let shows = |answer: &&Answer<'_>| answer.elements.contains(&element);
    let before = answers
        .iter()
        .filter(shows)
        .find(|answer| answer.ended < missing.call.invoked);
    let after = answers
        .iter()
        .filter(shows)
        .find(|answer| missing.ended < answer.call.invoked);
    match (before, after) {
        (_, None) => shown("is lost", element, Some(add), &[missing]),
        (Some(before), Some(after)) => {
            let reads = [before, missing, after];
            shown("was resurrected", element, Some(add), &reads)
        }
        (None, Some(after)) => {
            let reads = [missing, after];
            shown("was missing from a stale read", element, Some(add), &reads)
        }
    }
}

fn shown(what: &str, element: u64, add: Option<&Add>, reads: &[&Answer<'_>]) -> Violation {
    let read = |answer: &&Answer<'_>| {
        let shows = if answer.elements.contains(&element) {
            "shows it"
        } else {
            "does not show it"
        };
        let Read {
            process, invoked, ..
        } = answer.call;
        format!(
            "process {process}, {invoked:.6?} to {:.6?}: a read {shows}",
            answer.ended
        )
    };
    let evidence = add.map(told).into_iter().chain(reads.iter().map(read));
    Violation::new(format!("element {element} {what}"), evidence)
}

#[cfg(test)]
mod tests {
    use super::super::ms;
    use super::*;

    fn add(from: u64, element: u64, end: End<()>) -> Add {
        Call {
            process: 1,
            invoked: ms(from),
            input: element,
            end,
        }
    }

    fn added(from: u64, until: u64, element: u64) -> Add {
        let at = ms(until);
        add(from, element, End::Done { at, output: () })
    }

    fn read(from: u64, until: u64, elements: &[u64]) -> Read {
        Call {
            process: 2,
            invoked: ms(from),
            input: (),
            end: End::Done {
                at: ms(until),
                output: elements.to_vec(),
            },
        }
    }

    fn fault(adds: &[Add], reads: &[Read]) -> String {
        check(adds, reads).expect_err("a violation").what
    }

    #[test]
    fn what_is_under_way_may_be_seen_or_not() {
        let adds = [
            added(0, 10, 1),
            add(0, 2, End::Unknown),
            add(0, 3, End::Unknown),
            add(0, 4, End::Refused { at: ms(5) }),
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
    fn each_fault_is_named() {
        let one = [added(0, 10, 1)];
        assert_eq!(fault(&one, &[read(11, 12, &[])]), "element 1 is lost");
        let later = [read(11, 12, &[]), read(13, 14, &[1])];
        assert_eq!(
            fault(&one, &later),
            "element 1 was missing from a stale read"
        );
        let unknown = [add(0, 1, End::Unknown)];
        let back = [read(1, 2, &[1]), read(3, 4, &[]), read(5, 6, &[1])];
        assert_eq!(fault(&unknown, &back), "element 1 was resurrected");
        assert_eq!(fault(&unknown, &back[..2]), "element 1 is lost");
        assert_eq!(fault(&[], &[read(0, 1, &[7])]), "element 7 was never added");
        let early = [read(0, 1, &[1])];
        let refused = [add(0, 1, End::Refused { at: ms(5) })];
        assert_eq!(
            fault(&refused, &early),
            "element 1 is there although refused"
        );
        let future = [added(2, 3, 1)];
        assert_eq!(
            fault(&future, &early),
            "element 1 was there before it was added"
        );
        let twice = [read(11, 12, &[1, 1])];
        assert_eq!(fault(&one, &twice), "a read shows an element twice");
    }
}
