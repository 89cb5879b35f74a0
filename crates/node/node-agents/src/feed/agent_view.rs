//! All that one agent receives: its class's view, and the endpoints that it uses.
//!
//! The endpoints are looked up in the catalog, so a server holds no copy of them for each agent.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use proxy_config::NodeClass;
use proxy_config::compiled::ResourceName;
use tonic::Status;

use crate::feed::entry::{Entries, Entry, changes};
use crate::feed::view::View;
use crate::wire::{self, USED_SERVICES_MAX};

/// Longer than any `NAMESPACE/SERVICE`.
const NAME_BYTES_MAX: usize = 512;

static NONE: LazyLock<Entries> = LazyLock::new(Entries::new);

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
            Some(service) => self.endpoints_of(&service).get(key),
            None => self.view.entries.get(key),
        }
    }

    /// The keys whose entries differ from those of `before`.
    pub(super) fn changed_since<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let services = self.services_changed_since(before).into_iter();
        let endpoints =
            services.flat_map(|it| changes(before.endpoints_of(&it), self.endpoints_of(&it)));
        let others = changes(&before.view.entries, &self.view.entries);
        others.chain(endpoints).map(|(key, _)| key)
    }

    /// The services whose endpoints may differ from those in `before`.
    fn services_changed_since(&self, before: &Self) -> BTreeSet<ResourceName> {
        let (old, new) = (&before.view, &self.view);
        let mut services: BTreeSet<_> = new
            .selection
            .services_changed_since(&old.selection)
            .collect();
        let (old, new) = (&old.catalog, &new.catalog);
        let updated = changes(&old.endpoints, &new.endpoints);
        let resampled = changes(&old.samples.endpoints, &new.samples.endpoints);
        services.extend(updated.chain(resampled).map(|(service, _)| service.clone()));
        if let (Used::Only(old), Used::Only(new)) = (&before.used, &self.used)
            && !Arc::ptr_eq(old, new)
        {
            services.extend(old.symmetric_difference(new).cloned());
        }
        services
    }

    fn endpoints_of<'a>(&'a self, service: &ResourceName) -> &'a Entries {
        let (catalog, selection) = (&self.view.catalog, &self.view.selection);
        let endpoints = match &self.used {
            _ if !selection.uses_service(service) => return &NONE,
            Used::Only(used) if !used.contains(service) && !selection.is_upstream(service) => {
                &catalog.samples.endpoints
            }
            Used::Only(_) | Used::All => &catalog.endpoints,
        };
        endpoints.get(service).unwrap_or(&NONE)
    }
}
