//! A few instances of each Service, for the agents that do not use it yet.
//!
//! They let a first call succeed while no server can be reached. So a sample has instances of every
//! kind that a call can ask for. Every server picks the same ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use proxy_config::Registration;
use proxy_config::compiled::{Labels, Offer, ResourceName};

use crate::agent::feed::entry::{Entries, Entry, below, changes};
use crate::agent::wire::{self, SAMPLE_MARK};

/// Sampling starts above this many endpoints in the mesh, and ends at half as many.
pub(super) const UNSAMPLED_MAX: usize = 1000;
/// The instances of each kind in a sample.
pub(super) const SAMPLE_SIZE: usize = 4;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Samples {
    /// The sampled endpoints, and a mark for each service that has more. All, in a small mesh.
    pub(super) entries: Entries,
    is_active: bool,
}

/// What a call can tell instances apart by.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InstanceKind {
    labels: Labels,
    name: Option<Arc<str>>,
    /// Each port's name, or else its number if it is one of several. Empty if it is no instance.
    ports: Vec<(Option<Arc<str>>, u16)>,
    is_draining: bool,
}

impl Samples {
    /// Follows a change of all endpoints. The cost is the size of the services that changed.
    pub(super) fn advance(&mut self, before: &Entries, after: &Entries) {
        let was_active = self.is_active;
        self.is_active = after.len() > UNSAMPLED_MAX / if was_active { 2 } else { 1 };
        if !(was_active && self.is_active) {
            self.entries = after.clone();
        }
        if !self.is_active {
            return;
        }
        let none = Entries::new();
        let changed = changes(if was_active { before } else { &none }, after);
        let services = changed.filter_map(|(key, _)| wire::service_of(key));
        for service in services.collect::<BTreeSet<_>>() {
            self.resample(&service, after);
        }
    }

    fn resample(&mut self, service: &ResourceName, endpoints: &Entries) {
        let prefix = wire::endpoint_prefix(service);
        for (key, _) in below(&self.entries.clone(), &prefix) {
            self.entries.remove(key);
        }
        let mut kinds = BTreeMap::<_, Vec<_>>::new();
        for (key, entry) in below(endpoints, &prefix) {
            let kind = InstanceKind::of(&key[prefix.len()..], entry);
            kinds.entry(kind).or_default().push((key, entry));
        }
        for mut instances in kinds.into_values() {
            if instances.len() > SAMPLE_SIZE {
                // Ids start with the node's name, so key order would favour a few machines.
                instances.sort_by_cached_key(|(key, _)| wire::digest(key.as_bytes()));
                let mark = Entry::plain(Bytes::from_static(SAMPLE_MARK), 0);
                self.entries.insert(prefix.as_str().into(), mark);
            }
            for (key, entry) in instances.into_iter().take(SAMPLE_SIZE) {
                self.entries.insert(key.clone(), entry.clone());
            }
        }
    }
}

impl InstanceKind {
    /// `None` for an invalid registration.
    fn of(id: &str, entry: &Entry) -> Option<Self> {
        let Entry::Plain { value, .. } = entry else {
            return None;
        };
        let Registration { endpoint, draining } = Registration::parse(&id.into(), value).ok()?;
        let instance = endpoint.instance.as_deref();
        let offers = instance.map(|it| it.offers()).unwrap_or_default();
        let port = |it: &Offer| match it.name.is_none() && offers.len() > 1 {
            true => (None, it.number),
            false => (it.name.clone(), 0),
        };
        Some(Self {
            labels: endpoint.labels,
            name: instance.and_then(|it| it.details.name.clone()),
            ports: offers.iter().map(port).collect(),
            is_draining: draining,
        })
    }
}
