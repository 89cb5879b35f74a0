//! The clusters of a compiled config, by name.
//!
//! Comparing two revisions costs time proportional to their difference, not to their size.

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::kind::cluster::Cluster;
use crate::value::name::ResourceName;

/// Clusters by name. Cheap to clone.
#[derive(Clone, Default)]
pub struct Clusters(OrdMap<ResourceName, ByIdentity>);

/// One cluster before and after a change. If both exist, they are different `Arc`s.
#[derive(Debug, Clone, Copy)]
pub struct ClusterChange<'a> {
    /// `None` if the cluster was added.
    pub before: Option<&'a Arc<Cluster>>,
    /// `None` if the cluster was removed.
    pub after: Option<&'a Arc<Cluster>>,
}

impl ClusterChange<'_> {
    /// Whether `predicate` is true for the old or the new cluster.
    pub fn either(&self, predicate: impl Fn(&Cluster) -> bool) -> bool {
        let both = [self.before, self.after];
        both.into_iter().flatten().any(|cluster| predicate(cluster))
    }
}

impl Clusters {
    /// Looks up a cluster by name.
    pub fn get(&self, name: &ResourceName) -> Option<&Arc<Cluster>> {
        self.0.get(name).map(|cluster| &cluster.0)
    }

    /// All clusters, ordered by name.
    pub fn values(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.0.values().map(|cluster| &cluster.0)
    }

    /// The number of clusters.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no clusters.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The clusters that differ from `older`. If one map was derived from the other, the cost is
    /// proportional to the difference.
    pub fn changed_since<'a>(
        &'a self,
        older: &'a Self,
    ) -> impl Iterator<Item = ClusterChange<'a>> + 'a {
        let change = |before, now| ClusterChange { before, after: now };
        older.0.diff(&self.0).map(move |item| match item {
            DiffItem::Add(_, now) => change(None, Some(&now.0)),
            DiffItem::Remove(_, before) => change(Some(&before.0), None),
            DiffItem::Update {
                old: (_, before),
                new: (_, now),
            } => change(Some(&before.0), Some(&now.0)),
        })
    }

    pub(crate) fn insert(&mut self, name: ResourceName, cluster: Arc<Cluster>) {
        self.0.insert(name, ByIdentity(cluster));
    }

    pub(crate) fn remove(&mut self, name: &ResourceName) {
        self.0.remove(name);
    }
}

impl std::ops::Index<&ResourceName> for Clusters {
    type Output = Arc<Cluster>;

    /// Panics if the cluster does not exist.
    fn index(&self, name: &ResourceName) -> &Arc<Cluster> {
        &self.0[name].0
    }
}

impl fmt::Debug for Clusters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.values()).finish()
    }
}

/// A cluster that is compared by identity, so that a recompiled one always counts as changed.
#[derive(Clone)]
struct ByIdentity(Arc<Cluster>);

impl PartialEq for ByIdentity {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
