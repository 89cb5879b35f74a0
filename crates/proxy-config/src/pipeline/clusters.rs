//! The clusters of a compiled config, by name.
//!
//! Owns that two revisions are compared at the cost of what differs between them, however many
//! clusters both have. Never compiles one.

use std::fmt;
use std::ops::Index;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::compiled::{Cluster, ResourceName};
use crate::pipeline::link::Shared;

/// Clusters by name. Cloning shares all of them.
#[derive(Clone, Default)]
pub struct Clusters(OrdMap<ResourceName, Shared<Cluster>>);

/// One cluster before and after. Where both are there, they are not the same `Arc`.
#[derive(Debug, Clone, Copy)]
pub struct ClusterChange<'a> {
    /// `None`: it is new.
    pub before: Option<&'a Arc<Cluster>>,
    /// `None`: it is gone.
    pub after: Option<&'a Arc<Cluster>>,
}

impl ClusterChange<'_> {
    /// Whether that holds before or after.
    pub fn either(&self, predicate: impl Fn(&Cluster) -> bool) -> bool {
        let both = [self.before, self.after];
        both.into_iter().flatten().any(|cluster| predicate(cluster))
    }
}

impl Clusters {
    /// The cluster of this name.
    pub fn get(&self, name: &ResourceName) -> Option<&Arc<Cluster>> {
        self.0.get(name).map(|cluster| &cluster.0)
    }

    /// All of them, ordered by name.
    pub fn values(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.0.values().map(|cluster| &cluster.0)
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// What is not as in `older`. The cost follows the difference where one came from the other.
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
        self.0.insert(name, Shared(cluster));
    }

    pub(crate) fn remove(&mut self, name: &ResourceName) {
        self.0.remove(name);
    }
}

impl Index<&ResourceName> for Clusters {
    type Output = Arc<Cluster>;

    /// The cluster of this name, which must be there.
    fn index(&self, name: &ResourceName) -> &Arc<Cluster> {
        &self.0[name].0
    }
}

impl fmt::Debug for Clusters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.values()).finish()
    }
}
