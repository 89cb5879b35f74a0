//! A Service that has Secrets or keys, and no `nodes`, is *confined* to the servers.
//!
//! An agent is often the most exposed machine of a mesh, so it gets those only if `nodes` selects
//! it. An agent cannot tell that it lacks them, so its copy of such a Service is marked.

use std::collections::BTreeSet;

use model::NodeName;
use proxy_syntax::Diagnostic;

use crate::kind::resource::{Metadata, Resource, ResourceId};
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;
use crate::value::name::ResourceName;

/// The annotation of an agent's copy of a confined Service.
const MARK: &str = "skein-confined";

impl Metadata {
    pub(crate) fn is_marked_as_confined(&self) -> bool {
        self.annotations.contains_key(MARK)
    }
}

impl Resource {
    /// The Service of these Settings, if they refer to a Secret.
    pub(crate) fn secret_recipient(&self) -> Option<ResourceName> {
        let service = self.settings_service()?;
        let references = self.spec.references(self.namespace());
        let has_secret = references.iter().any(|it| it.target.kind == Kind::Secret);
        has_secret.then_some(service)
    }

    /// Whether this is a Service with `keys`.
    pub(crate) fn has_keys(&self) -> bool {
        matches!(&self.spec, Spec::Service(spec) if spec.keys.is_enabled())
    }

    pub(crate) fn marked_as_confined(&self) -> Self {
        let mut marked = self.clone();
        (marked.metadata.annotations).insert(MARK.to_owned(), "true".to_owned());
        marked
    }
}

impl ConfigSet {
    /// The Services among `names` that have Secrets or keys, whatever their `nodes`.
    fn with_secrets_or_keys(&self, names: &BTreeSet<ResourceName>) -> Vec<&Resource> {
        let is_named = |service: ResourceName| names.contains(&service);
        let with_secrets: BTreeSet<_> = (self.of_kind(Kind::Settings))
            .filter(|it| it.settings_service().is_some_and(is_named))
            .filter_map(|it| it.secret_recipient())
            .collect();
        let services = names.iter().filter_map(|name| self.resource(&id_of(name)));
        services
            .filter(|it| it.has_keys() || with_secrets.contains(&it.name()))
            .map(|it| &**it)
            .collect()
    }

    /// Whether the Service has Secrets or keys, whatever its `nodes`.
    pub fn has_secrets_or_keys(&self, service: &ResourceName) -> bool {
        !(self.with_secrets_or_keys(&[service.clone()].into())).is_empty()
    }

    /// Whether the Service is confined.
    pub fn confines(&self, service: &ResourceName) -> bool {
        let resource = self.resource(&id_of(service));
        resource.is_some_and(|it| it.metadata.nodes.is_none()) && self.has_secrets_or_keys(service)
    }

    /// The confined Services among `names`.
    pub(crate) fn confined(&self, names: &BTreeSet<ResourceName>) -> Vec<&Resource> {
        let mut services = self.with_secrets_or_keys(names);
        services.retain(|it| it.metadata.nodes.is_none());
        services
    }

    /// The Services that agents could run under `before`, and that are confined now.
    pub fn confined_since(&self, before: &Self) -> Vec<ResourceName> {
        let changed = self.changed_since(before);
        let mut names: BTreeSet<_> = changed
            .filter_map(|id| match id.kind {
                Kind::Service => Some(id.name),
                _ => self.resource(&id)?.secret_recipient(),
            })
            .collect();
        names.retain(|name| before.resource(&id_of(name)).is_some());
        if names.is_empty() {
            return Vec::new();
        }
        for service in before.confined(&names) {
            names.remove(&service.name());
        }
        Vec::from_iter(self.confined(&names).into_iter().map(Resource::name))
    }
}

/// The refusal of a change that confines `service` while these agents run it, if there are any.
pub fn confinement_error(
    service: &ResourceName,
    agents: &BTreeSet<NodeName>,
) -> Option<Diagnostic> {
    let first = agents.first()?;
    let place = match agents.len() - 1 {
        0 => format!("the agent {first}"),
        1 => format!("the agent {first} and one other agent"),
        others => format!("the agent {first} and {others} other agents"),
    };
    let text = format!(
        "the Service runs on {place}, and without `nodes` only servers get its Secrets and \
         keys; select the nodes that run it, or write `nodes: all`"
    );
    Some(Diagnostic::new(id_of(service).to_string(), "nodes", &text))
}

pub(crate) fn id_of(service: &ResourceName) -> ResourceId {
    ResourceId {
        kind: Kind::Service,
        name: service.clone(),
    }
}
