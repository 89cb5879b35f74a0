//! Chooses the slot and the default name of an instance, and which registration it serves.
//!
//! While the store is down, callers know only the registrations that they already have. So a new
//! workload prefers a slot that is still registered. If all of those are taken, it inherits one as
//! soon as its holder fails, drains or exits, and serves it beside its own id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::NodeName;
use proxy_config::compiled::{Instance, default_instance_name, numbered_instance_name};

use super::{Entry, InstanceSpec, Phase, Row};
use crate::ids::{SLOTS, instance_id};

/// The instances of one Service on this node, by id.
pub(super) type Entries = BTreeMap<Arc<str>, Entry>;

/// The instance that gets the calls to the registration `id`.
pub(crate) fn holder<'a>(entries: &'a Entries, id: &str) -> Option<&'a Entry> {
    let owner = entries.get(id).filter(|it| !it.is_displaced);
    owner.or_else(|| {
        entries
            .values()
            .find(|it| it.inherited.as_deref() == Some(id))
    })
}

/// Sets the slot and the default name of a new instance, and returns its id, unless that is taken.
/// `listed` are the Service's registrations on this node.
pub(super) fn assign(
    spec: &mut InstanceSpec,
    node: &NodeName,
    entries: &Entries,
    listed: &[Arc<Instance>],
) -> Option<Arc<str>> {
    let registered = BTreeSet::from_iter(listed.iter().filter_map(|it| spec.slot_of(&it.address)));
    let slots = if spec.workload.is_some() { SLOTS } else { 1 };
    let id = registered.into_iter().chain(0..slots).find_map(|slot| {
        spec.slot = slot;
        let id = instance_id(node, &spec.registered_address());
        (!entries.contains_key(&id) && holder(entries, &id).is_none()).then_some(id)
    })?;
    if spec.name.is_none() {
        let previous = listed
            .iter()
            .find(|it| it.id == id && it.has_default_name());
        let (first, taken) = (default_instance_name(node), names(node, entries));
        let name = (previous.map(|it| it.name().into_owned()).into_iter())
            .chain([first.clone()])
            .chain((2..=u16::MAX).map(|number| numbered_instance_name(node, number)))
            .find(|name| !taken.contains(name));
        spec.numbered_name = name.filter(|name| *name != first).map(Arc::from);
    }
    Some(id)
}

impl Row {
    /// Copies the entry's slot and default name to `spec`. The node's name passes to it once no
    /// other instance has it, so that this name still works after an overlapping replacement.
    pub(super) fn keep_identity(&self, spec: &mut InstanceSpec) {
        let mut is_first = false;
        if let Some(entries) = self.shared.table.borrow().get(&self.service)
            && let Some(entry) = entries.get(&self.id)
        {
            spec.slot = entry.spec.slot;
            spec.numbered_name.clone_from(&entry.spec.numbered_name);
            is_first = spec.numbered_name.is_some() && !has_first_name(&self.shared.node, entries);
        }
        // An instance that is still registered may return.
        let is_unnamed = |it: &Arc<Instance>| it.details.name.is_none();
        if is_first && !self.shared.listed(&self.service).iter().any(is_unnamed) {
            spec.numbered_name = None;
        }
    }
}

/// Whether an instance has the node's name, and is not draining.
fn has_first_name(node: &NodeName, entries: &Entries) -> bool {
    let first = default_instance_name(node);
    let mut staying = entries.values().filter(|it| it.phase != Phase::Draining);
    staying.any(|it| {
        it.spec
            .registered_name()
            .is_none_or(|name| **name == *first)
    })
}

/// Updates which registration the instance `own` serves. Returns one that it has just taken.
pub(super) fn inherit(
    own: &Arc<str>,
    entries: &mut Entries,
    listed: &[Arc<Instance>],
) -> Option<Arc<str>> {
    let is_listed = |id: &Arc<str>| listed.iter().any(|it| it.id == *id);
    let inherited = &mut entries.get_mut(own)?.inherited;
    inherited.take_if(|id| is_listed(own) || !is_listed(id));

    let entry = entries.get(own)?;
    let is_healthy = entry.phase == Phase::Healthy;
    let is_available =
        |id: &str| holder(entries, id).is_none_or(|it| is_healthy && it.phase != Phase::Healthy);
    let taken = if entry.is_displaced {
        is_available(own).then(|| Arc::clone(own))?
    } else if is_healthy && entry.inherited.is_none() && !is_listed(own) {
        let mut suitable = listed
            .iter()
            .filter(|listed| entry.spec.slot_of(&listed.address).is_some());
        Arc::clone(&suitable.find(|it| is_available(&it.id))?.id)
    } else {
        return None;
    };
    for (id, entry) in entries {
        if *id == taken {
            entry.is_displaced = id != own;
        } else if id == own {
            entry.inherited = Some(Arc::clone(&taken));
        } else {
            entry.inherited.take_if(|it| *it == taken);
        }
    }
    Some(taken)
}

/// The names of the instances that are not draining.
fn names(node: &NodeName, entries: &Entries) -> BTreeSet<String> {
    let name = |entry: &Entry| match entry.spec.registered_name() {
        Some(name) => name.to_string(),
        None => default_instance_name(node),
    };
    let staying = entries.values().filter(|it| it.phase != Phase::Draining);
    staying.map(name).collect()
}

#[cfg(test)]
mod tests;
