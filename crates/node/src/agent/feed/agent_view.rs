//! All that one agent receives: its class's view, and the endpoints that it uses.
//!
//! The endpoints are looked up in the catalog, so a server holds no copy of them for each agent.

use std::collections::BTreeSet;
use std::sync::Arc;

use proxy_config::NodeClass;
use proxy_config::compiled::ResourceName;
use tonic::Status;

use crate::agent::feed::entry::{Entries, Entry, below, changes};
use crate::agent::feed::view::View;
use crate::agent::wire::{self, USED_SERVICES_MAX};

/// Longer than any `NAMESPACE/SERVICE`.
const NAME_BYTES_MAX: usize = 512;

/// The Services of which an agent wants all instances. Cheap to clone.
#[derive(Clone)]
pub(super) enum Used {
    /// It does not know samples. An agent stays so for its whole stream.
    All,
    Only(Arc<BTreeSet<ResourceName>>),
}

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct AgentView {
    pub(super) view: Arc<View>,
    pub(super) used: Used,
}

/// How many of a service's endpoints an agent receives.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    Sample,
    All,
}

impl Used {
    pub(super) fn parse(names: &[String]) -> Result<Self, Status> {
        if names.len() > USED_SERVICES_MAX {
            let text = format!("skein: an agent may name at most {USED_SERVICES_MAX} Services");
            return Err(Status::invalid_argument(text));
        }
        let parse = |text: &String| {
            let parts = text
                .split_once('/')
                .filter(|_| text.len() <= NAME_BYTES_MAX);
            let (namespace, name) =
                parts.map(|(namespace, name)| (namespace.into(), name.into()))?;
            Some(ResourceName { namespace, name })
        };
        let services: Option<BTreeSet<_>> = names.iter().map(parse).collect();
        let invalid = || Status::invalid_argument("skein: name a Service as NAMESPACE/SERVICE");
        Ok(Self::Only(Arc::new(services.ok_or_else(invalid)?)))
    }
}

impl AgentView {
    /// That of an agent that has nothing.
    pub(super) fn empty() -> Self {
        Self {
            view: Arc::new(View::new(NodeClass::default())),
            used: Used::All,
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Entry> {
        match wire::service_of(key) {
            Some(service) => self.endpoints(self.coverage(&service)?).get(key),
            None => self.view.entries.get(key),
        }
    }

    /// The keys whose entries differ from those of `before`. A key may occur twice.
    pub(super) fn changed_since<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let others = changes(&before.view.entries, &self.view.entries).map(|(key, _)| key);
        let switched = self.switched_since(before).flat_map(move |service| {
            [before, self].into_iter().flat_map(move |side| {
                let prefix = wire::endpoint_prefix(&service);
                let endpoints = side.coverage(&service).map(|it| side.endpoints(it));
                let held = endpoints.map(|it| below(it, &prefix));
                held.into_iter().flatten().map(|(key, _)| key)
            })
        });
        // To an agent that has nothing, every service is new. It need not compare all endpoints.
        let compared = [Coverage::Sample, Coverage::All].into_iter();
        let compared = compared.filter(|_| before.view.catalog.sequence > 0);
        let updated = compared.flat_map(|it| changes(before.endpoints(it), self.endpoints(it)));
        let endpoints = switched.chain(updated.map(|(key, _)| key));
        others.chain(endpoints.filter(|key| before.get(key) != self.get(key)))
    }

    /// The services whose coverage differs from that in `before`.
    fn switched_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = ResourceName> {
        let named = match (&before.used, &self.used) {
            (Used::Only(old), Used::Only(new)) if !Arc::ptr_eq(old, new) => {
                Some(old.symmetric_difference(new).cloned())
            }
            _ => None,
        };
        let selected = (self.view.selection).services_changed_since(&before.view.selection);
        let candidates = selected.chain(named.into_iter().flatten());
        candidates.filter(|it| before.coverage(it) != self.coverage(it))
    }

    fn coverage(&self, service: &ResourceName) -> Option<Coverage> {
        let selection = &self.view.selection;
        let is_used = match &self.used {
            Used::All => true,
            Used::Only(used) => used.contains(service) || selection.has_cluster_of(service),
        };
        let coverage = match is_used {
            true => Coverage::All,
            false => Coverage::Sample,
        };
        selection.uses_service(service).then_some(coverage)
    }

    fn endpoints(&self, coverage: Coverage) -> &Entries {
        match coverage {
            Coverage::Sample => &self.view.catalog.samples.entries,
            Coverage::All => &self.view.catalog.endpoints,
        }
    }
}
