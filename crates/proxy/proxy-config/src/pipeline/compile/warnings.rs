//! Warnings: config that is valid, but probably not what its author meant.
//!
//! None of them is an error, because config that a release has accepted must keep applying.

mod bypassed_splits;
mod certificates;
#[cfg(test)]
mod equivalence_tests;
mod mismatches;
mod node_names;
mod proxy_loops;
mod redirects;
mod rotation;
mod selectors;
mod telemetry;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::{BTreeSet, HashSet};

use proxy_syntax::Diagnostic;

use super::{Validated, authorization};
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::virtual_host::service_hosts::{
    is_service_host, routed_services, unauthorized_routes,
};
use crate::kind::{Kind, Spec};
pub use certificates::DnsNames;
pub use selectors::KnownNode;

/// What warnings depend on besides the config. A check is skipped if its field is `None`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Environment<'a> {
    /// Everything that a selector can select.
    pub nodes: Option<&'a [KnownNode]>,
    /// Reads certificates, which this crate cannot.
    pub dns_names: Option<DnsNames>,
}

/// Where to look for warnings. It is the same for both sides of a change.
struct Scope<'a> {
    /// The resources that are written or deleted.
    touched: &'a BTreeSet<ResourceId>,
    /// The resources for the checks that look at one resource and its neighbours.
    related: BTreeSet<ResourceId>,
    /// Whether the names that a listener has certificates for may differ.
    changes_names: bool,
}

impl Validated {
    /// The warnings that depend on the config alone.
    pub fn warnings(&self) -> Vec<Diagnostic> {
        self.warnings_in(Environment::default())
    }

    /// The warnings about the whole config.
    pub fn warnings_in(&self, environment: Environment<'_>) -> Vec<Diagnostic> {
        let all = self.resources().resources().map(|it| it.id());
        let scope = Scope {
            touched: &all.collect(),
            related: self.all_ids(),
            changes_names: true,
        };
        self.warnings_within(&scope, environment)
    }

    /// The warnings about the resources that a change from `older` writes or deletes, which are
    /// `touched`, and the warnings that it causes in others.
    pub fn warnings_since(
        &self,
        older: &Self,
        touched: &BTreeSet<ResourceId>,
        environment: Environment<'_>,
    ) -> Vec<Diagnostic> {
        let mut related = self.linked.changed_since(&older.linked);
        let changed = BTreeSet::from_iter(self.resources().changed_since(older.resources()));
        for id in touched | &changed {
            related.extend([older, self].into_iter().flat_map(|it| it.dependents(&id)));
            related.insert(id);
        }
        let is_renamed = |id: &ResourceId| {
            environment.dns_names.is_some_and(|read| {
                older.certificate_names(id, read) != self.certificate_names(id, read)
            })
        };
        let scope = Scope {
            touched,
            related,
            changes_names: has_kind(touched, &[Kind::Listener]) || changed.iter().any(is_renamed),
        };
        self.new_warnings(older, &scope, environment)
    }

    /// The warnings about domains that a TLS listener serves, and that none of its Secrets covers.
    pub fn uncovered_domains(&self, dns_names: DnsNames) -> Vec<Diagnostic> {
        certificates::uncovered_domains(self.resources(), &self.edge_hosts(None), dns_names)
    }

    /// The resources and the implicit clusters.
    fn all_ids(&self) -> BTreeSet<ResourceId> {
        let stored = self.resources().resources().map(|it| it.id());
        let implicit = self.linked.implicit_clusters.iter().cloned();
        stored.chain(implicit).collect()
    }

    /// `None` unless `id` is a Secret with a certificate.
    fn certificate_names(&self, id: &ResourceId, read: DnsNames) -> Option<Vec<String>> {
        match &self.resources().resource(id)?.spec {
            Spec::Secret(spec) => Some(read(spec.certificate_chain.as_ref()?.text())),
            _ => None,
        }
    }

    /// The other resources that must be among [`Scope::related`] if `id` changes.
    fn dependents(&self, id: &ResourceId) -> Vec<ResourceId> {
        let mut ids = authorization::dependents(&self.linked, id);
        if id.kind == Kind::Service {
            ids.extend(self.linked.virtual_hosts_of(&id.name).cloned());
        }
        // Whether a Cluster may offer h2 depends on what uses it.
        let resource = self.resources().resource(id).into_iter();
        let references = resource.flat_map(|it| it.spec.references(it.namespace()));
        ids.extend((references.map(|it| it.target)).filter(|it| it.kind == Kind::Cluster));
        ids
    }

    fn new_warnings(
        &self,
        older: &Self,
        scope: &Scope<'_>,
        environment: Environment<'_>,
    ) -> Vec<Diagnostic> {
        let mut warnings = self.warnings_within(scope, environment);
        let labels: HashSet<_> = scope.touched.iter().map(ToString::to_string).collect();
        if warnings.iter().any(|it| !labels.contains(&it.resource)) {
            let known = older.warnings_within(scope, environment).into_iter();
            let known: HashSet<_> = known.map(|it| it.at(None)).collect();
            warnings.retain(|it| {
                labels.contains(&it.resource) || !known.contains(&it.clone().at(None))
            });
        }
        if let Some(dns_names) = environment.dns_names
            && scope.changes_names
        {
            let (before, after) = (older.resources(), self.resources());
            let hosts = self.edge_hosts(None);
            warnings.extend(certificates::lost_names(before, after, &hosts, dns_names));
        }
        warnings
    }

    /// At least the warnings that depend on a touched resource. The checks look no further.
    fn warnings_within(&self, scope: &Scope<'_>, environment: Environment<'_>) -> Vec<Diagnostic> {
        let (ids, related) = (scope.touched, &scope.related);
        let set = self.resources();
        let mut warnings = self.linked.warnings(related);
        for resource in ids.iter().filter_map(|id| set.resource(id)) {
            warnings.extend(resource.diagnostics(resource.validate().warnings));
            warnings.extend(unauthorized_routes(resource));
            if let Some(nodes) = environment.nodes {
                warnings.extend(selectors::unmatched(resource, nodes));
                if let Some(grant) = self.linked.defaults.grant(resource.namespace()) {
                    warnings.extend(node_names::ungranted(resource, grant, nodes));
                }
            }
        }
        let has_listener = has_kind(ids, &[Kind::Listener]);
        let hosts = self.edge_hosts((!has_listener).then_some(ids));
        warnings.extend(redirects::loops(&self.linked, &hosts));
        warnings.extend(certificates::unissued_domains(set, &hosts));
        if let Some(dns_names) = environment.dns_names {
            let hosts = self.edge_hosts((!scope.changes_names).then_some(ids));
            warnings.extend(certificates::uncovered_domains(set, &hosts, dns_names));
        }
        let dependent = self.dependent_hosts(ids);
        let forwarding = if has_listener { &hosts } else { &dependent };
        warnings.extend(proxy_loops::of_routes(set, forwarding));
        if has_kind(ids, &[Kind::Listener, Kind::Cluster]) {
            warnings.extend(proxy_loops::of_listeners(set));
        }
        warnings.extend(mismatches::unused_hashes(set, &dependent));
        warnings.extend(mismatches::unusable_h2(&self.linked, related));
        let publishing = self.dependent_hosts(&self.with_routed_services(ids));
        warnings.extend(bypassed_splits::of_hosts(&self.linked, set, &publishing));
        warnings.extend(bypassed_splits::of_edge_splits(&self.linked, set, &hosts));
        warnings.extend(telemetry::missing_outputs(set, &dependent));
        if has_kind(ids, &[Kind::Settings, Kind::Secret]) {
            for resource in set.of_kind(Kind::Settings) {
                warnings.extend(variables::protected(resource, set, ids));
            }
        }
        warnings.extend(authorization::warnings(&self.linked, related));
        warnings
    }

    /// `ids`, and the Services whose calls one of them routes.
    fn with_routed_services(&self, ids: &BTreeSet<ResourceId>) -> BTreeSet<ResourceId> {
        let resources = ids.iter().filter_map(|id| self.resources().resource(id));
        let (kind, names) = (Kind::Service, resources.flat_map(|it| routed_services(it)));
        let services = names.map(|name| ResourceId { kind, name });
        services.chain(ids.iter().cloned()).collect()
    }

    /// The virtual hosts that are among `ids`, or that refer to or inherit from one of them.
    fn dependent_hosts(&self, ids: &BTreeSet<ResourceId>) -> Vec<&Resource> {
        let set = self.resources();
        if has_kind(ids, &[Kind::Defaults]) {
            return set.of_kind(Kind::VirtualHost).map(|it| &**it).collect();
        }
        let referrers = ids.iter().flat_map(|id| self.linked.referrers(id));
        let hosts = referrers
            .chain(ids)
            .filter(|id| id.kind == Kind::VirtualHost);
        let hosts = BTreeSet::from_iter(hosts).into_iter();
        hosts
            .filter_map(|id| set.resource(id))
            .map(|it| &**it)
            .collect()
    }

    /// The virtual hosts that listeners serve: all, or those among `ids`.
    fn edge_hosts(&self, ids: Option<&BTreeSet<ResourceId>>) -> Vec<&Resource> {
        let set = self.resources();
        let hosts: Vec<_> = match ids {
            Some(ids) => ids.iter().filter_map(|id| set.resource(id)).collect(),
            None => set.of_kind(Kind::VirtualHost).collect(),
        };
        let is_edge = |host: &&Resource| {
            host.kind() == Kind::VirtualHost && !(is_service_host(host) && set.has_services())
        };
        hosts.into_iter().map(|it| &**it).filter(is_edge).collect()
    }
}

fn has_kind(ids: &BTreeSet<ResourceId>, kinds: &[Kind]) -> bool {
    ids.iter().any(|id| kinds.contains(&id.kind))
}
