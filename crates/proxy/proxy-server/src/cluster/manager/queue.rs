//! The queue of clusters whose endpoint sets must be rebuilt.
//!
//! Cheap rebuilds come first, then those that a new config is waiting for, then hash tables for a
//! health change. A cluster is queued at most once, so the queue never outgrows the number of
//! clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The priority of a rebuild, highest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// Takes almost no time.
    Cheap,
    /// A config cannot be applied until this is done.
    BlocksApply,
    /// Rebuilds a hash table, whose previous version serves in the meantime.
    HashTable,
}

/// The keys of the clusters to rebuild.
#[derive(Debug, Default)]
pub(crate) struct RebuildQueue {
    /// By priority, then first in, first out.
    ordered: BTreeMap<(Priority, u64), Arc<str>>,
    positions: BTreeMap<Arc<str>, (Priority, u64)>,
    added: u64,
}

impl RebuildQueue {
    /// Queues a cluster. One that is already queued keeps its position unless the priority is
    /// higher.
    pub(crate) fn push(&mut self, key: Arc<str>, priority: Priority) {
        if let Some(position) = self.positions.get(&key) {
            if position.0 <= priority {
                return;
            }
            self.ordered.remove(position);
        }
        self.added += 1;
        let position = (priority, self.added);
        self.ordered.insert(position, key.clone());
        self.positions.insert(key, position);
    }

    /// Removes and returns the next cluster.
    pub(crate) fn pop(&mut self) -> Option<Arc<str>> {
        let (_, key) = self.ordered.pop_first()?;
        self.positions.remove(&key);
        Some(key)
    }

    /// Whether a cheap rebuild is queued.
    pub(crate) fn has_cheap(&self) -> bool {
        self.first() == Some(Priority::Cheap)
    }

    /// Whether a config may be waiting for a queued rebuild.
    pub(crate) fn blocks_apply(&self) -> bool {
        self.first()
            .is_some_and(|first| first <= Priority::BlocksApply)
    }

    fn first(&self) -> Option<Priority> {
        self.ordered.first_key_value().map(|((first, _), _)| *first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drained(queue: &mut RebuildQueue) -> Vec<String> {
        let mut order = Vec::new();
        while let Some(key) = queue.pop() {
            order.push(key.to_string());
        }
        order
    }

    #[test]
    fn orders_by_priority_then_by_arrival() {
        let mut queue = RebuildQueue::default();
        for (key, priority) in [
            ("ring-b", Priority::HashTable),
            ("ring-a", Priority::HashTable),
            ("new", Priority::BlocksApply),
            ("plain", Priority::Cheap),
        ] {
            queue.push(key.into(), priority);
        }
        assert!(queue.has_cheap() && queue.blocks_apply());
        assert_eq!(drained(&mut queue), ["plain", "new", "ring-b", "ring-a"]);
        assert!(!queue.has_cheap() && !queue.blocks_apply());
    }

    #[test]
    fn queues_a_cluster_once_at_its_highest_priority() {
        let mut queue = RebuildQueue::default();
        for priority in [
            Priority::HashTable,
            Priority::BlocksApply,
            Priority::HashTable,
        ] {
            queue.push("a".into(), priority);
            queue.push("b".into(), Priority::HashTable);
        }
        assert!(queue.blocks_apply());
        assert_eq!(drained(&mut queue), ["a", "b"]);
    }
}
