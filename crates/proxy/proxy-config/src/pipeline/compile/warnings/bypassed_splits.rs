//! Finds edge routes that reach every instance of a Service whose calls are split.
//!
//! A virtual host under `.skein` routes only the calls between services. Visitors bypass it, so a
//! canary that it limits to a tenth of the calls gets an equal share of theirs. Likewise, a split in
//! an edge route does not bind the other routes.

use std::collections::BTreeMap;

use proxy_syntax::Diagnostic;

use crate::kind::resource::{Resource, ResourceId};
use crate::kind::service::port::PortRef;
use crate::kind::split::Target;
use crate::kind::virtual_host::route::RouteSpec;
use crate::kind::virtual_host::service_hosts::{domains, is_service_host};
use crate::kind::{Kind, Spec};
use crate::pipeline::link::Linked;
use crate::pipeline::set::ConfigSet;
use crate::value::name::ResourceName;
use crate::value::selector::may_overlap;
use crate::value::service_host::routed_port;

pub(super) fn of_hosts(linked: &Linked, set: &ConfigSet, hosts: &[&Resource]) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for host in hosts.iter().filter(|host| !is_service_host(host)) {
        for (index, route) in routes(host).iter().enumerate() {
            // A route with several targets has a split of its own.
            let Some((name, target)) =
                whole_service(host, route).filter(|_| targets(route).count() == 1)
            else {
                continue;
            };
            let others = linked.virtual_hosts_of(&name);
            let bypassed = others.filter_map(|id| set.resource(id)).find(|other| {
                may_overlap(host.nodes(), other.nodes())
                    && routes_port(set, other, &name, target.port.as_ref())
                    && splits(other, &name)
            });
            warnings.extend(bypassed.map(|other| {
                let text = format!(
                    "{} splits only the calls between services, so these requests reach every \
                     instance of Service/{name}; list the same targets here",
                    other.id()
                );
                host.diagnostic(&format!("routes[{index}].to"), &text)
            }));
        }
    }
    warnings
}

/// The edge routes without a subset, beside one of `hosts` that splits their Service into subsets.
/// The search starts at the split, so that a change without one visits no other host.
pub(super) fn of_edge_splits(
    linked: &Linked,
    set: &ConfigSet,
    hosts: &[&Resource],
) -> Vec<Diagnostic> {
    let mut splitting = BTreeMap::new();
    for host in hosts {
        for target in routes(host).iter().filter_map(split_into_subsets) {
            if let Some(service) = &target.service {
                let key = (service.resolve(host.namespace()), target.port.clone());
                splitting.insert(key, host.id());
            }
        }
    }
    let mut warnings = Vec::new();
    for ((name, port), other) in splitting {
        let text = format!(
            "{other} splits Service/{name} into subsets, but these requests reach every instance, \
             including a canary; give this route a `subset` too"
        );
        let kind = Kind::Service;
        let id = ResourceId { kind, name };
        let referrers = linked.referrers(&id).filter_map(|it| set.resource(it));
        for host in referrers.filter(|it| !is_service_host(it)) {
            for (index, route) in routes(host).iter().enumerate() {
                let whole = whole_service(host, route);
                if whole.is_some_and(|(name, target)| name == id.name && target.port == port) {
                    warnings.push(host.diagnostic(&format!("routes[{index}].to"), &text));
                }
            }
        }
    }
    warnings
}

/// The first target, if `route` lists several subsets of its Service. A single subset may just be a
/// role, such as the primary.
fn split_into_subsets(route: &RouteSpec) -> Option<&Target> {
    let mut subsets = targets(route).filter(|it| it.service.is_some() && !it.subset.is_empty());
    let first = subsets.next()?;
    subsets
        .any(|it| it.service == first.service)
        .then_some(first)
}

fn routes(host: &Resource) -> &[RouteSpec] {
    match &host.spec {
        Spec::VirtualHost(spec) => &spec.routes,
        _ => &[],
    }
}

fn targets(route: &RouteSpec) -> impl Iterator<Item = &Target> {
    route.to.iter().flat_map(|to| to.iter())
}

/// The Service that gets all requests of `route`, at any of its instances.
fn whole_service<'a>(host: &Resource, route: &'a RouteSpec) -> Option<(ResourceName, &'a Target)> {
    let mut used = targets(route).filter(|target| target.weight > 0);
    let target = used.next().filter(|_| used.next().is_none())?;
    let name = target.service.as_ref()?.resolve(host.namespace());
    (target.subset.is_empty() && route.subset.is_empty()).then_some((name, target))
}

/// Whether `host` routes the calls to this port of `service`.
fn routes_port(
    set: &ConfigSet,
    host: &Resource,
    service: &ResourceName,
    port: Option<&PortRef>,
) -> bool {
    let id = ResourceId {
        kind: Kind::Service,
        name: service.clone(),
    };
    let Some(Spec::Service(spec)) = set.resource(&id).map(|it| &it.spec) else {
        return false;
    };
    let routed = routed_port(domains(host)).map(PortRef::Number);
    spec.is_same_port(routed.as_ref(), port)
}

/// Whether `host` divides calls by weight, or keeps the ordinary ones from some instances. Routes
/// that only pick out a few calls, or add retries or filters, do not count.
fn splits(host: &Resource, service: &ResourceName) -> bool {
    let is_weighted = |route| targets(route).filter(|it| it.weight > 0).count() > 1;
    let last = routes(host).iter().rfind(|route| route.to.is_some());
    routes(host).iter().any(is_weighted)
        || last.is_some_and(|route| {
            whole_service(host, route).is_none_or(|(name, _)| name != *service)
        })
}
