//! A few instances of each Service, for the agents that do not use it yet.
//!
//! They let a first call succeed while no server can be reached. So a sample has instances of every
//! kind that a call can ask for, in every zone. The choice depends on the registrations alone.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proxy_config::Registration;
use proxy_config::compiled::{Labels, Offer, ResourceName};

use crate::feed::entry::{Endpoints, Entries, Entry, changes};
use crate::wire::{self, SAMPLE_MARK};

/// Sampling starts above this many endpoints in the mesh, and ends at half as many.
pub(super) const UNSAMPLED_MAX: usize = 1000;
/// The instances of each kind in a sample.
pub(super) const SAMPLE_SIZE: usize = 4;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Samples {
    /// The samples, with a mark in those of services that have more. All, in a small mesh.
    pub(super) endpoints: Endpoints,
    is_active: bool,
}

/// What a call can tell instances apart by.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InstanceKind {
    labels: Labels,
    zone: Option<Arc<str>>,
    name: Option<Arc<str>>,
    /// Each port's name, or its number if it is unnamed and one of several. Empty for an endpoint
    /// that is not a Service instance.
    ports: Vec<(Option<Arc<str>>, u16)>,
    is_draining: bool,
}

impl Samples {
    /// Follows a change of all endpoints. The cost is the size of the services that changed.
    pub(super) fn advance(&mut self, before: &Endpoints, after: &Endpoints) {
        let was_active = self.is_active;
        let total: usize = after.values().map(Entries::len).sum();
        self.is_active = total > UNSAMPLED_MAX / if was_active { 2 } else { 1 };
        if !(was_active && self.is_active) {
            self.endpoints = after.clone();
        }
        if !self.is_active {
            return;
        }
        let none = Endpoints::new();
        for (service, entries) in changes(if was_active { before } else { &none }, after) {
            match entries {
                Some(it) => self.endpoints.insert(service.clone(), sample(service, it)),
                None => self.endpoints.remove(service),
            };
        }
    }
}

fn sample(service: &ResourceName, endpoints: &Entries) -> Entries {
    let prefix = wire::endpoint_prefix(service);
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for (key, entry) in endpoints {
        let kind = InstanceKind::of(&key[prefix.len()..], entry);
        kinds.entry(kind).or_default().push((key, entry));
    }
    let mut sample = Entries::new();
    for mut instances in kinds.into_values() {
        if instances.len() > SAMPLE_SIZE {
            // Key order would favour the same few machines in every Service.
            instances.sort_by_cached_key(|(key, _)| wire::digest(key.as_bytes()));
            let mark = Entry::plain(Bytes::from_static(SAMPLE_MARK), 0);
            sample.insert(prefix.as_str().into(), mark);
        }
        for (key, entry) in instances.into_iter().take(SAMPLE_SIZE) {
            sample.insert(key.clone(), entry.clone());
        }
    }
    sample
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
            zone: endpoint.zone,
            name: instance
                .filter(|it| !it.has_default_name())
                .and_then(|it| it.details.name.clone()),
            ports: offers.iter().map(port).collect(),
            is_draining: draining,
        })
    }
}
