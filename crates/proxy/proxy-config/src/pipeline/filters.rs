//! The filters of a compiled config, by the resource that defines them.
//!
//! Comparing two revisions costs time proportional to their difference, not to their size.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::kind::filter::{FilterConfig, FilterList};
use crate::kind::resource::ResourceId;

/// All filters of a node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Filters(OrdMap<ResourceId, ByIdentity>);

/// The filters of one resource before and after it was recompiled.
#[derive(Debug, Clone, Copy)]
pub struct FiltersChange<'a> {
    /// Empty if the resource was added or had none.
    pub before: &'a [Arc<FilterConfig>],
    /// Empty if the resource was removed or has none.
    pub after: &'a [Arc<FilterConfig>],
}

impl Filters {
    /// All filters, ordered by resource.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<FilterConfig>> {
        self.0.values().flat_map(|list| &*list.0)
    }

    /// The resources whose filters differ from those in `older`.
    pub fn changed_since<'a>(
        &'a self,
        older: &'a Self,
    ) -> impl Iterator<Item = FiltersChange<'a>> + 'a {
        older.0.diff(&self.0).map(|item| {
            let (before, after): (&[_], &[_]) = match item {
                DiffItem::Add(_, after) => (&[], &after.0),
                DiffItem::Remove(_, before) => (&before.0, &[]),
                DiffItem::Update { old, new } => (&old.1.0, &new.1.0),
            };
            FiltersChange { before, after }
        })
    }

    /// Replaces the filters of one resource.
    pub(crate) fn set(&mut self, resource: &ResourceId, filters: FilterList) {
        match filters.is_empty() {
            true => self.0.remove(resource),
            false => self.0.insert(resource.clone(), ByIdentity(filters)),
        };
    }
}

/// A list that is compared by identity, so that a recompiled one always counts as changed.
#[derive(Debug, Clone)]
struct ByIdentity(FilterList);

impl PartialEq for ByIdentity {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
