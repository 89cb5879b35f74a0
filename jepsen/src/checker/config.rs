//! The checker for atomic config changes: one transaction changes two resources, and every node's
//! proxy must apply both or neither.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use super::Anomaly;

/// The generations seen in one response from a node's proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProxyResponse {
    pub(crate) node: usize,
    /// The node's start count. Its config may be older after a restart.
    pub(crate) start: u32,
    pub(crate) at: Duration,
    /// The generation of the Listener.
    pub(crate) listener: u64,
    /// The generation of the VirtualHost.
    pub(crate) host: u64,
}

/// A node's report of its active config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ActiveConfig {
    pub(crate) node: usize,
    /// The config revision.
    pub(crate) revision: u64,
    /// A hash of all active and all refused resources.
    pub(crate) content: u64,
}

/// Checks that all nodes have the same config at the same revision, and that every node reported
/// one.
pub(crate) fn check_consistent(configs: &[ActiveConfig], nodes: usize) -> Result<(), Anomaly> {
    if let Some(silent) = (0..nodes).find(|&node| configs.iter().all(|config| config.node != node))
    {
        let summary = format!("n{} never reported its active config", silent + 1);
        return Err(Anomaly::new(summary, []));
    }
    let mut known = BTreeMap::new();
    for config in configs {
        match known.entry(config.revision) {
            Entry::Vacant(slot) => _ = slot.insert(config),
            Entry::Occupied(first) if first.get().content == config.content => {}
            Entry::Occupied(first) => {
                let summary = "two nodes have different configs at the same revision";
                let both = [*first.get(), config];
                return Err(Anomaly::new(summary, both.map(|it| format!("{it:?}"))));
            }
        }
    }
    Ok(())
}

/// Checks that both generations are equal in every response, never go back while a node runs, and
/// end at `last` on every node.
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
            let summary = format!("n{name} did not end with the last config, generation {last}");
            return Err(anomaly(&summary, end.as_slice()));
        }
    }
    Ok(())
}

fn anomaly(summary: &str, seen: &[&ProxyResponse]) -> Anomaly {
    Anomaly::new(summary, seen.iter().map(|seen| format!("{seen:?}")))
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
        check(seen, 2, 3).expect_err("an anomaly").summary
    }

    #[test]
    fn a_node_may_lag_and_may_restart_with_an_older_config() {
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
                .expect_err("an anomaly")
                .summary
        };
        assert_eq!(
            summary(2),
            "two nodes have different configs at the same revision"
        );
        assert_eq!(summary(3), "n3 never reported its active config");
    }

    #[test]
    fn each_anomaly_is_named() {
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
