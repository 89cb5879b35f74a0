//! Which clusters have to be looked at next.
//!
//! Owns the order: what is quickly done comes first, then what a new config waits for, then tables
//! for a change of health. A cluster is on it once, however much happens meanwhile, so that it never
//! grows beyond the number of clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

/// How much waits for it; the first of them comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// It takes next to no time.
    Cheap,
    /// A config cannot come into force before.
    BlocksApply,
    /// There is a table that does meanwhile.
    HashTable,
}

/// The clusters to look at, by their keys.
#[derive(Debug, Default)]
pub(crate) struct RebuildQueue {
    /// Those that came first, first.
    ordered: BTreeMap<(Priority, u64), Arc<str>>,
    positions: BTreeMap<Arc<str>, (Priority, u64)>,
    added: u64,
}

impl RebuildQueue {
    /// Puts a cluster on it. One that is there keeps its place, or moves to a better one.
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

    /// Takes the next one off.
    pub(crate) fn pop(&mut self) -> Option<Arc<str>> {
        let (_, key) = self.ordered.pop_first()?;
        self.positions.remove(&key);
        Some(key)
    }

    /// Whether there is more that is quickly done.
    pub(crate) fn has_cheap(&self) -> bool {
        self.first() == Some(Priority::Cheap)
    }

    /// Whether a config waits for something on it.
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
    fn what_is_quick_comes_before_what_is_awaited_before_tables() {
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
    fn a_cluster_is_on_it_once_at_the_best_of_its_places() {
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
