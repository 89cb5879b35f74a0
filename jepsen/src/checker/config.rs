//! Config that is applied whole: two resources of one transaction, seen through every node's proxy.
//!
//! Owns the rule for what the answers may tell, and what nodes say that they have in force. Never asks one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use super::Violation;

/// What one answer of a node's proxy told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) node: usize,
    /// Which start of the node it was: what a node serves may go back when it starts anew.
    pub(crate) start: u32,
    pub(crate) at: Duration,
    /// The generation that the listener told.
    pub(crate) listener: u64,
    /// The generation that the virtual host told.
    pub(crate) host: u64,
}

/// What a node said that it has in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InForce {
    pub(crate) node: usize,
    /// Of the config.
    pub(crate) revision: u64,
    /// A hash of all resources as they are in force, and of those that were refused.
    pub(crate) content: u64,
}

/// One revision is one config, whoever has it in force; and each of so many nodes said what it has.
pub(crate) fn check_alike(told: &[InForce], nodes: usize) -> Result<(), Violation> {
    if let Some(silent) = (0..nodes).find(|&node| told.iter().all(|one| one.node != node)) {
        let what = format!("n{} never said what it has in force", silent + 1);
        return Err(Violation::new(what, []));
    }
    let mut known = BTreeMap::new();
    for one in told {
        match known.entry(one.revision) {
            Entry::Vacant(place) => _ = place.insert(one),
            Entry::Occupied(first) if first.get().content == one.content => {}
            Entry::Occupied(first) => {
                let what = "two nodes made different configs of one revision";
                let both = [*first.get(), one];
                return Err(Violation::new(what, both.map(|it| format!("{it:?}"))));
            }
        }
    }
    Ok(())
}

/// Both generations are alike in every answer, never go back while a node runs, and the last one of
/// each of so many nodes is `last`.
pub(crate) fn check(seen: &[Seen], nodes: usize, last: u64) -> Result<(), Violation> {
    if let Some(torn) = seen.iter().find(|seen| seen.listener != seen.host) {
        return Err(shown("half of a change was applied", &[torn]));
    }
    for node in 0..nodes {
        let mut seen: Vec<&Seen> = seen.iter().filter(|seen| seen.node == node).collect();
        seen.sort_by_key(|seen| seen.at);
        let back = seen
            .windows(2)
            .find(|pair| pair[0].start == pair[1].start && pair[1].listener < pair[0].listener);
        if let Some(pair) = back {
            return Err(shown("a node went back to an older config", pair));
        }
        let end = seen.last().copied();
        if end.is_none_or(|end| end.listener != last) {
            let name = node + 1;
            let what = format!("n{name} did not end with the last config, generation {last}");
            return Err(shown(&what, end.as_slice()));
        }
    }
    Ok(())
}

fn shown(what: &str, seen: &[&Seen]) -> Violation {
    Violation::new(what, seen.iter().map(|seen| format!("{seen:?}")))
}

#[cfg(test)]
mod tests {
    use super::super::ms;
    use super::*;

    fn seen(node: usize, start: u32, at: u64, generation: u64) -> Seen {
        Seen {
            node,
            start,
            at: ms(at),
            listener: generation,
            host: generation,
        }
    }

    fn fault(seen: &[Seen]) -> String {
        check(seen, 2, 3).expect_err("a violation").what
    }

    #[test]
    fn a_node_may_lag_and_may_start_anew_with_an_older_config() {
        let good = [
            seen(0, 0, 1, 1),
            seen(1, 0, 2, 3),
            seen(0, 0, 3, 2),
            seen(0, 1, 4, 1),
            seen(0, 1, 5, 3),
        ];
        assert_eq!(check(&good, 2, 3), Ok(()));
    }

    #[test]
    fn one_revision_is_one_config() {
        let told = |node, revision, content| InForce {
            node,
            revision,
            content,
        };
        let good = [told(0, 1, 10), told(1, 2, 20), told(1, 1, 10)];
        assert_eq!(check_alike(&good, 2), Ok(()));
        let bad = [told(0, 1, 10), told(0, 2, 10), told(1, 2, 20)];
        let fault = |nodes| check_alike(&bad, nodes).expect_err("a violation").what;
        assert_eq!(fault(2), "two nodes made different configs of one revision");
        assert_eq!(fault(3), "n3 never said what it has in force");
    }

    #[test]
    fn each_fault_is_named() {
        let torn = Seen {
            host: 2,
            ..seen(0, 0, 1, 3)
        };
        assert_eq!(fault(&[torn]), "half of a change was applied");
        let back = [seen(0, 0, 1, 3), seen(0, 0, 2, 2), seen(0, 0, 3, 3)];
        assert_eq!(fault(&back), "a node went back to an older config");
        let behind = [seen(0, 0, 1, 3), seen(1, 0, 2, 2)];
        let late = "n2 did not end with the last config, generation 3";
        assert_eq!(fault(&behind), late);
        assert_eq!(fault(&behind[..1]), late);
    }
}
