//! The union of two maps by cluster that share no key, updated in proportion to their changes.

use mesh_health::ClusterMap;

/// For example, the clusters that the health checker probes together with those of services.
pub(super) struct Union<T> {
    parts: [ClusterMap<T>; 2],
    all: ClusterMap<T>,
}

impl<T: Clone + Eq> Union<T> {
    pub(super) fn new() -> Self {
        Self {
            parts: Default::default(),
            all: ClusterMap::default(),
        }
    }

    pub(super) fn all(&self) -> &ClusterMap<T> {
        &self.all
    }

    /// Takes the current parts. Returns the union if it changed.
    pub(super) fn update(&mut self, parts: [&ClusterMap<T>; 2]) -> Option<ClusterMap<T>> {
        let mut has_changed = false;
        for (before, now) in self.parts.iter_mut().zip(parts) {
            for change in now.changed_since(before) {
                has_changed = true;
                match change.now {
                    Some(value) => self.all.insert(change.cluster.clone(), value.clone()),
                    None => self.all.remove(change.cluster),
                }
            }
            *before = now.clone();
        }
        has_changed.then(|| self.all.clone())
    }
}
