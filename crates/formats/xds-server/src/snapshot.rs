//! The resources that a group of clients may see, at one moment.

use std::sync::Arc;

use imbl::OrdMap;
use xds_resources::{Resource, ResourceType, Resources};

/// Removed clusters that a snapshot remembers. At the limit, it forgets the oldest.
const RETIRED_CLUSTERS_MAX: usize = 1024;

/// Creates the listener for a name that a proxyless gRPC client asks for.
pub type ListenerFallback = Arc<dyn Fn(&str) -> Option<Resource> + Send + Sync>;

/// A complete set of resources: it contains everything that its resources refer to.
#[derive(Clone)]
pub struct Snapshot {
    resources: Resources,
    revision: i64,
    retired: Retired,
    listener_fallback: Option<ListenerFallback>,
}

impl Snapshot {
    /// Creates a snapshot of the config at `revision`.
    pub fn new(resources: Resources, revision: i64) -> Self {
        Self {
            resources,
            revision,
            retired: Retired::default(),
            listener_fallback: None,
        }
    }

    /// Makes this the successor of `previous`, so that it remembers the clusters that were removed.
    ///
    /// A client that fails over from another node may still route to them, and a state-of-the-world
    /// response deletes every cluster that it does not repeat.
    #[must_use]
    pub fn after(mut self, previous: &Self) -> Self {
        let mut retired = previous.retired.clone();
        for name in self.changed_since(previous, ResourceType::Cluster) {
            if self.resources.get(ResourceType::Cluster, name).is_none() {
                retired.add(name, &previous.resources);
            }
        }
        self.retired = retired;
        self
    }

    /// Takes the removed clusters from `other`, for a snapshot that has no predecessor.
    #[must_use]
    pub fn with_history_of(mut self, other: &Self) -> Self {
        self.retired = other.retired.clone();
        self
    }

    /// Sets the source of the listeners that are not among the resources.
    #[must_use]
    pub fn with_listener_fallback(mut self, fallback: ListenerFallback) -> Self {
        self.listener_fallback = Some(fallback);
        self
    }

    /// The resources.
    pub fn resources(&self) -> &Resources {
        &self.resources
    }

    /// The config revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn get(&self, kind: ResourceType, name: &str) -> Option<Arc<Resource>> {
        match (self.resources.get(kind, name), &self.listener_fallback) {
            (None, Some(fallback)) if kind == ResourceType::Listener => {
                fallback(name).map(Arc::new)
            }
            (found, _) => found.cloned(),
        }
    }

    /// The last version of a removed cluster, or of its endpoints.
    pub(crate) fn retired(&self, kind: ResourceType, name: &str) -> Option<Arc<Resource>> {
        self.retired.resources.get(kind, name).cloned()
    }

    pub(crate) fn changed_since<'a>(
        &'a self,
        older: &'a Self,
        kind: ResourceType,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let differs = self.resources.version(kind) != older.resources.version(kind);
        let changes = differs.then(|| self.resources.changed_since(&older.resources, kind));
        changes.into_iter().flatten()
    }
}

#[derive(Clone, Default)]
struct Retired {
    resources: Resources,
    by_age: OrdMap<u64, Arc<str>>,
    ages: OrdMap<Arc<str>, u64>,
}

impl Retired {
    const KINDS: [ResourceType; 2] = [ResourceType::Cluster, ResourceType::Endpoints];

    fn add(&mut self, name: &Arc<str>, from: &Resources) {
        self.forget(name);
        let age = self.by_age.get_max().map_or(0, |(newest, _)| newest + 1);
        self.by_age.insert(age, name.clone());
        self.ages.insert(name.clone(), age);
        for resource in Self::KINDS.iter().filter_map(|kind| from.get(*kind, name)) {
            self.resources.insert(resource.clone());
        }
        if self.by_age.len() > RETIRED_CLUSTERS_MAX
            && let Some((_, oldest)) = self.by_age.get_min().cloned()
        {
            self.forget(&oldest);
        }
    }

    fn forget(&mut self, name: &str) {
        if let Some(age) = self.ages.remove(name) {
            self.by_age.remove(&age);
            for kind in Self::KINDS {
                self.resources.remove(kind, name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn remembers_only_the_most_recently_removed_clusters() {
        let with_cluster = |number: usize| {
            let name = number.to_string();
            let bytes = Bytes::from(name.clone());
            let cluster = Resource::new(ResourceType::Cluster, name, bytes, []);
            Snapshot::new(Resources::from_iter([cluster]), 1)
        };
        let mut snapshot = with_cluster(0);
        for number in 1..=RETIRED_CLUSTERS_MAX + 1 {
            snapshot = with_cluster(number).after(&snapshot);
        }
        let other = with_cluster(0).with_history_of(&snapshot);
        assert!(other.retired(ResourceType::Cluster, "0").is_none());
        assert!(other.retired(ResourceType::Cluster, "1").is_some());
        assert_eq!(other.retired.ages.len(), RETIRED_CLUSTERS_MAX);
    }
}
