//! Which namespaces may route traffic from listeners to a Service.
//!
//! All such routes call as `edge`. A rule that allows `edge` would otherwise admit the writer of any
//! namespace, past the filters on the Service's own edge routes.

use std::collections::BTreeSet;

use proxy_syntax::Diagnostic;

use super::Linked;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::{Kind, Spec};
use crate::value::name::DEFAULT_NAMESPACE;

impl Linked {
    /// The Services whose edge routes may have lost their permission, or are new, since `older`.
    pub(crate) fn rerouted_services(&self, older: &Self) -> BTreeSet<ResourceId> {
        let mut services = BTreeSet::new();
        for id in self.applied.changed_since(&older.applied) {
            let resource = self.applied.resource(&id);
            let is_wide =
                |it: &Resource| matches!(&it.spec, Spec::Authorization(it) if it.service.is_none());
            if id.kind == Kind::Defaults || resource.is_some_and(|it| is_wide(it)) {
                return self
                    .applied
                    .of_kind(Kind::Service)
                    .map(|it| it.id())
                    .collect();
            }
            let references = resource
                .into_iter()
                .flat_map(|it| it.spec.references(it.namespace()));
            let ids = references.map(|it| it.target).chain([id]);
            services.extend(ids.filter(|it| it.kind == Kind::Service));
        }
        services
    }

    /// An error for each route to the Service `id` from a namespace that it does not permit.
    pub(crate) fn foreign_edge_routes(&self, id: &ResourceId) -> Vec<Diagnostic> {
        let mut errors = Vec::new();
        let Some(Spec::Service(spec)) = self.applied.resource(id).map(|it| &it.spec) else {
            return errors;
        };
        // The routes of a withdrawn namespace do not reach the Service.
        let listed = spec.edge_namespaces.iter().flatten();
        let listed = (listed.chain(&spec.withdrawn_namespaces)).map(|it| it.as_str());
        let permitted = Vec::from_iter(listed.chain([DEFAULT_NAMESPACE, &id.name.namespace]));
        let foreign = self
            .index
            .referrers(id)
            .filter(|it| !permitted.contains(&&*it.name.namespace));
        for referrer in foreign.filter_map(|it| self.applied.resource(it)) {
            if spec.edge_namespaces.is_none() && !self.applied.is_covered(id) {
                break;
            }
            let namespace = referrer.namespace();
            let text = format!(
                "{id} takes no edge routes from the namespace `{namespace}`; add that to its \
                 `edge_namespaces`, or move this resource to its namespace"
            );
            let references = referrer.spec.references(namespace).into_iter();
            errors.extend(
                references
                    .filter(|it| it.target == *id)
                    .map(|it| referrer.diagnostic(&it.path, &text)),
            );
        }
        errors
    }
}
