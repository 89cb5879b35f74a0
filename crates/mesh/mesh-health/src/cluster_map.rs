//! A persistent map keyed by cluster.
//!
//! Reports and the health view pass between tasks as snapshots. Cloning is O(1), and a diff against
//! an earlier snapshot is proportional to the changes.

use std::ops::Index;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// Values by cluster key (`namespace/name`).
#[derive(Debug, PartialEq, Eq)]
pub struct ClusterMap<T>(OrdMap<Arc<str>, Arc<T>>);

/// A cluster whose value differs between two snapshots.
#[derive(Debug)]
pub struct Change<'a, T> {
    /// The cluster's key.
    pub cluster: &'a Arc<str>,
    /// The old value; `None` if the cluster was added.
    pub before: Option<&'a T>,
    /// The new value; `None` if the cluster was removed.
    pub now: Option<&'a T>,
}

impl<T> ClusterMap<T> {
    /// The value of `cluster`.
    pub fn get(&self, cluster: &str) -> Option<&T> {
        self.0.get(cluster).map(|value| &**value)
    }

    /// Whether `cluster` has a value.
    pub fn contains_key(&self, cluster: &str) -> bool {
        self.0.contains_key(cluster)
    }

    /// The number of clusters.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no cluster.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The clusters' keys, ascending.
    pub fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.keys()
    }

    /// The clusters with their values, ascending.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &T)> {
        self.0.iter().map(|(cluster, value)| (cluster, &**value))
    }

    /// Sets the value of `cluster`.
    pub fn insert(&mut self, cluster: Arc<str>, value: T) {
        self.0.insert(cluster, Arc::new(value));
    }

    /// Removes the value of `cluster`.
    pub fn remove(&mut self, cluster: &str) {
        self.0.remove(cluster);
    }

    /// The value of `cluster` for editing, inserted if missing. Copies it if a snapshot shares it.
    pub fn edit(&mut self, cluster: &Arc<str>) -> &mut T
    where
        T: Clone + Default,
    {
        Arc::make_mut(self.0.entry(Arc::clone(cluster)).or_default())
    }

    /// The clusters that differ from `older`, ascending. Shared subtrees are skipped.
    pub fn changed_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = Change<'a, T>>
    where
        T: Eq,
    {
        older.0.diff(&self.0).map(|item| {
            let (cluster, before, now) = match item {
                DiffItem::Add(cluster, now) => (cluster, None, Some(now)),
                DiffItem::Remove(cluster, before) => (cluster, Some(before), None),
                DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
            };
            Change {
                cluster,
                before: before.map(|value| &**value),
                now: now.map(|value| &**value),
            }
        })
    }
}

impl<T> Clone for ClusterMap<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Default for ClusterMap<T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<T> Index<&str> for ClusterMap<T> {
    type Output = T;

    fn index(&self, cluster: &str) -> &T {
        &self.0[cluster]
    }
}

impl<T> FromIterator<(Arc<str>, T)> for ClusterMap<T> {
    fn from_iter<I: IntoIterator<Item = (Arc<str>, T)>>(entries: I) -> Self {
        let mut map = Self::default();
        for (cluster, value) in entries {
            map.insert(cluster, value);
        }
        map
    }
}

impl<T, const N: usize> From<[(Arc<str>, T); N]> for ClusterMap<T> {
    fn from(entries: [(Arc<str>, T); N]) -> Self {
        entries.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_changes_are_exactly_the_edits(
            size in 0..600u16,
            edits in prop::collection::vec((0..700u16, any::<Option<bool>>()), 0..60),
        ) {
            let key = |number: u16| Arc::<str>::from(number.to_string());
            let older: ClusterMap<bool> = (0..size).map(|number| (key(number), true)).collect();
            let mut newer = older.clone();
            let mut expected = BTreeMap::new();
            for (number, value) in edits {
                match value {
                    Some(value) => *newer.edit(&key(number)) = value,
                    None => newer.remove(&key(number)),
                }
                expected.insert(key(number), ((number < size).then_some(true), value));
            }
            expected.retain(|_, (before, now)| before != now);
            let changes = newer.changed_since(&older);
            let changes = changes.map(|it| (it.cluster.clone(), (it.before.copied(), it.now.copied())));
            prop_assert_eq!(changes.collect::<Vec<_>>(), Vec::from_iter(expected));
        }
    }
}
