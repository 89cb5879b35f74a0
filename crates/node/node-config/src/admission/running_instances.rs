//! Refuses a change that would take a Service's Secrets or keys from an instance on an agent.
//!
//! Narrowing `nodes` is not refused: that is how an operator takes a Service from a machine.

use std::collections::BTreeSet;

use mesh_identity::Role;
use model::NodeName;
use node_trust::identity::stored;
use proxy_config::compiled::ResourceName;
use proxy_config::{ConfigSet, Registration, confinement_error, registration_key};
use proxy_syntax::Diagnostic;
use store_mvcc::{Image, KeyRange};

use crate::migration;

/// The Services that a change confines to the servers, in a mesh with agents.
pub struct Confinement {
    services: Vec<ResourceName>,
    agents: BTreeSet<NodeName>,
}

impl Confinement {
    /// `None` if there are none.
    pub fn of(image: &Image, [before, after]: [&ConfigSet; 2]) -> Option<Self> {
        let services = after.confined_since(before);
        if services.is_empty() || migration::agents_get_all_secrets(image) {
            return None;
        }
        let identities = stored::identities(image).into_iter();
        let agents = identities.filter(|it| it.role == Role::Agent);
        let agents = BTreeSet::from_iter(agents.map(|it| it.name));
        (!agents.is_empty()).then_some(Self { services, agents })
    }

    /// A warning for each of the Services, whose next start on an agent would be refused.
    pub fn warnings(&self) -> Vec<Diagnostic> {
        let text = "agents can no longer run this Service, because only servers get its Secrets and \
                    keys; if they should, select them here";
        let warning = |service| Diagnostic::new(format!("Service/{service}"), "nodes", text);
        self.services.iter().map(warning).collect()
    }

    /// An error for each of the Services that an agent runs, according to `nodes_of`.
    pub fn errors(&self, nodes_of: impl Fn(&ResourceName) -> Vec<NodeName>) -> Vec<Diagnostic> {
        let error = |service| {
            let nodes = nodes_of(service).into_iter();
            let agents = nodes.filter(|it| self.agents.contains(it)).collect();
            confinement_error(service, &agents)
        };
        self.services.iter().filter_map(error).collect()
    }
}

/// The errors for the instances that are registered in the store.
pub(super) fn check(image: &Image, configs: [&ConfigSet; 2]) -> Vec<Diagnostic> {
    let nodes_of = |service: &ResourceName| {
        let range = KeyRange::prefix(registration_key(service, ""));
        let registered = image.live(&range).filter_map(|kv| {
            let registration = Registration::parse(&"".into(), kv.value()).ok()?;
            Some(registration.endpoint.instance?.node.clone())
        });
        registered.collect()
    };
    Confinement::of(image, configs).map_or_else(Vec::new, |it| it.errors(nodes_of))
}
