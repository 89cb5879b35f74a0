//! Config that is applied whole: two resources of one transaction, seen through every node's proxy.
//!
//! Owns the rule for what the answers may tell, and what nodes say that they have in force. Never asks one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use super::Anomaly;

/// What one answer of a node's proxy told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProxyResponse {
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
pub(crate) struct ActiveConfig {
    pub(crate) node: usize,
    /// Of the config.
    pub(crate) revision: u64,
    /// A hash of all resources as they are in force, and of those that were refused.
    pub(crate) content: u64,
}

/// One revision is one config, whoever has it in force; and each of so many nodes said what it has.
pub(crate) fn check_consistent(configs: &[ActiveConfig], nodes: usize) -> Result<(), Anomaly> {
    if let Some(silent) = (0..nodes).find(|&node| configs.iter().all(|item| item.node != node)) {
        let what = format!("n{} never said what it has in force", silent + 1);
        return Err(Anomaly::new(what, []));
    }
    let mut known = BTreeMap::new();
    for item in configs {
        match known.entry(item.revision) {
            Entry::Vacant(slot) => _ = slot.insert(item),
            Entry::Occupied(first) if first.get().content == item.content => {}
            Entry::Occupied(first) => {
                let what = "two nodes made different configs of one revision";
                let both = [*first.get(), item];
                return Err(Anomaly::new(what, both.map(|it| format!("{it:?}"))));
            }
        }
    }
    Ok(())
}

/// Both generations are alike in every answer, never go back while a node runs, and the last one of
/// each of so many nodes is `last`.
pub(crate) fn check(seen: &[ProxyResponse], nodes: usize, last: u64) -> Result<(), Anomaly> {
    if let Some(torn) = seen.iter().find(|seen| seen.listener != seen.host) {
        return Err(anomaly("half of a change was applied", &[torn]));
    }
    for node in 0..nodes {
        let mut seen: Vec<&ProxyResponse> = seen.iter().filter(|seen| seen.node == node).collect();
        seen.sort_by_key(|seen| seen.at);
        let back = seen
            .windows(2)
            .find(|pair| pair[0].start == pair[1].start && pair[1].listener < pair[0].listener);
        if let Some(pair) = back {
            return Err(anomaly("a node went back to an older config", pair));
        }
        let end = seen.last().copied();
        if end.is_none_or(|end| end.listener != last) {
            let name = node + 1;
            let what = format!("n{name} did not end with the last config, generation {last}");
            return Err(anomaly(&what, end.as_slice()));
        }
    }
    Ok(())
}

fn anomaly(what: &str, seen: &[&ProxyResponse]) -> Anomaly {
    Anomaly::new(what, seen.iter().map(|seen| format!("{seen:?}")))
}

#[cfg(test)]
mod tests {
    use super::super::ms;
    use super::*;

    fn seen(node: usize, start: u32, at: u64, generation: u64) -> ProxyResponse {
        ProxyResponse {
            node,
            start,
            at: ms(at),
            listener: generation,
            host: generation,
        }
    }

    fn summary(seen: &[ProxyResponse]) -> String {
        check(seen, 2, 3).expect_err("a violation").summary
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
        let active = |node, revision, content| ActiveConfig {
            node,
            revision,
            content,
        };
        let good = [active(0, 1, 10), active(1, 2, 20), active(1, 1, 10)];
        assert_eq!(check_consistent(&good, 2), Ok(()));
        let bad = [active(0, 1, 10), active(0, 2, 10), active(1, 2, 20)];
        let summary = |nodes| {
            check_consistent(&bad, nodes)
                .expect_err("a violation")
                .summary
        };
        assert_eq!(
            summary(2),
            "two nodes made different configs of one revision"
        );
        assert_eq!(summary(3), "n3 never said what it has in force");
    }

    #[test]
    fn each_fault_is_named() {
        let torn = ProxyResponse {
            host: 2,
            ..seen(0, 0, 1, 3)
        };
        assert_eq!(summary(&[torn]), "half of a change was applied");
        let back = [seen(0, 0, 1, 3), seen(0, 0, 2, 2), seen(0, 0, 3, 3)];
        assert_eq!(summary(&back), "a node went back to an older config");
        let behind = [seen(0, 0, 1, 3), seen(1, 0, 2, 2)];
        let late = "n2 did not end with the last config, generation 3";
        assert_eq!(summary(&behind), late);
        assert_eq!(summary(&behind[..1]), late);
    }
}
