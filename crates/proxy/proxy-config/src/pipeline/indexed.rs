//! A set of resources with its reverse indexes, so that an analysis of a change finds what the change
//! concerns without a pass over the config.

use std::cell::OnceCell;
use std::ops::Deref;
use std::sync::Arc;

use crate::kind::resource::{Resource, ResourceId};
use crate::pipeline::link::Linked;
use crate::pipeline::link::index::Index;
use crate::pipeline::set::ConfigSet;
use crate::value::host::{Authority, Domain};
use crate::value::name::ResourceName;

/// A [`ConfigSet`], which need not be consistent, and its indexes. One that is made from a
/// [`Validated`](crate::Validated) shares those of linking. Any other builds them on first use.
#[derive(Debug, Clone)]
pub struct IndexedSet {
    set: ConfigSet,
    index: OnceCell<Index>,
}

impl IndexedSet {
    pub(crate) fn of_linked(linked: &Linked) -> Self {
        Self {
            set: linked.applied.clone(),
            index: linked.index.clone().into(),
        }
    }

    /// Indexes `set` by its difference from this one.
    #[must_use]
    pub fn advanced_to(&self, set: ConfigSet) -> Self {
        let mut index = self.index().clone();
        for id in set.changed_since(&self.set) {
            if let Some(old) = self.set.resource(&id) {
                index.remove(old);
            }
            if let Some(new) = set.resource(&id) {
                index.insert(new);
            }
        }
        let index = index.into();
        Self { set, index }
    }

    /// The resources that refer to `id`, whether or not it exists, ordered by their ids.
    pub fn referrers(&self, id: &ResourceId) -> impl Iterator<Item = &Arc<Resource>> + use<'_> {
        let ids = self.index().referrers(id);
        ids.filter_map(|id| self.set.resource(id))
    }

    /// Each domain that matches a normalized host, whatever its port, with its virtual host.
    pub fn hosts_matching(&self, host: &str) -> Vec<(&Authority, &Arc<Resource>)> {
        let found = Domain::matching(host).flat_map(|it| self.index().hosts_with(it));
        found
            .filter_map(|(domain, id)| Some((domain, self.set.resource(id)?)))
            .collect()
    }

    /// The Authorizations that cover `service`: its own, then those of its namespace.
    pub(crate) fn authorizations_of(
        &self,
        service: &ResourceName,
    ) -> impl Iterator<Item = &ResourceId> + use<'_> {
        self.index().authorizations_of(service)
    }

    #[cfg(test)]
    pub(crate) fn has_index_of(&self, other: &Self) -> bool {
        self.index() == other.index()
    }

    fn index(&self) -> &Index {
        self.index.get_or_init(|| {
            let mut index = Index::default();
            self.set.resources().for_each(|it| index.insert(it));
            index
        })
    }
}

impl From<&ConfigSet> for IndexedSet {
    fn from(set: &ConfigSet) -> Self {
        Self {
            set: set.clone(),
            index: OnceCell::new(),
        }
    }
}

impl Deref for IndexedSet {
    type Target = ConfigSet;

    fn deref(&self) -> &ConfigSet {
        &self.set
    }
}
