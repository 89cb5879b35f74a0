//! Finds settings that do not fit their cluster.
//!
//! These are warnings, not errors, because config that a release has accepted must keep applying.

use std::collections::{BTreeMap, BTreeSet};

use crate::diagnostic::Diagnostic;
use crate::kind::Spec;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::split::{Targets, Traffic};
use crate::kind::virtual_host::route::RouteSpec;
use crate::policy::balance::Balance;
use crate::policy::upstream_http::UpstreamHttp;

/// The Clusters and Services that routes with a `hash` lead to, and that `resources` lacks.
pub fn hashed_targets(resources: &[Resource]) -> BTreeSet<ResourceId> {
    let mut all = BTreeSet::new();
    for host in resources {
        let hashed = routes(host).iter().filter(|route| !route.hash.is_empty());
        all.extend(hashed.flat_map(|route| targets(host, route.to.as_ref())));
    }
    for resource in resources {
        all.remove(&resource.id());
    }
    all
}

/// The warnings about `resources`. Their targets are looked up among them and in `stored`.
pub fn mismatches(resources: &[Resource], stored: &[Resource]) -> Vec<Diagnostic> {
    let known = stored.iter().chain(resources);
    let known: BTreeMap<_, _> = known.map(|it| (it.id(), &it.spec)).collect();
    let mut warnings = Vec::new();
    for resource in resources {
        for (index, route) in routes(resource).iter().enumerate() {
            let ignores = |id: &ResourceId| known.get(id).is_some_and(|it| ignores_hash(it));
            if !route.hash.is_empty() && targets(resource, route.to.as_ref()).iter().all(ignores) {
                let text = "no target of this route balances by it; set `balance: maglev` or \
                            `ring_hash` there, or remove it";
                warnings.push(resource.diagnostic(&format!("routes[{index}].hash"), text));
            }
        }
        if is_h1_offering_h2(&resource.spec) && !is_tcp_only(&resource.id(), resources) {
            let text = "requests use HTTP/1.1, and fail if an endpoint selects h2; set `http: \
                        auto`, or remove h2";
            warnings.push(resource.diagnostic("tls.alpn", text));
        }
    }
    warnings
}

fn routes(resource: &Resource) -> &[RouteSpec] {
    match &resource.spec {
        Spec::VirtualHost(host) => &host.routes,
        _ => &[],
    }
}

fn targets(owner: &Resource, to: Option<&Targets>) -> Vec<ResourceId> {
    let namespace = owner.name().namespace;
    let references = to.map(|to| to.references(&namespace, "to", Traffic::Http, None));
    references
        .into_iter()
        .flatten()
        .map(|it| it.target)
        .collect()
}

fn ignores_hash(target: &Spec) -> bool {
    let balance = match target {
        Spec::Cluster(cluster) => cluster.balance,
        Spec::Service(service) => service.balance,
        _ => return false,
    };
    !matches!(balance, Balance::RingHash | Balance::Maglev)
}

fn is_h1_offering_h2(spec: &Spec) -> bool {
    let Spec::Cluster(cluster) = spec else {
        return false;
    };
    let mut offered = cluster.tls.iter().flat_map(|tls| tls.alpn.iter().flatten());
    cluster.http == UpstreamHttp::H1 && offered.any(|name| name.as_str() == "h2")
}

/// Whether only listeners lead to `cluster`. Their clients choose the protocol themselves.
fn is_tcp_only(cluster: &ResourceId, resources: &[Resource]) -> bool {
    let by_listener = |it: &Resource| match &it.spec {
        Spec::Listener(listener) => targets(it, listener.to.as_ref()).contains(cluster),
        _ => false,
    };
    let by_route = |it: &Resource| {
        let mut routes = routes(it).iter();
        routes.any(|route| targets(it, route.to.as_ref()).contains(cluster))
    };
    resources.iter().any(by_listener) && !resources.iter().any(by_route)
}
