//! Finds settings that do not fit their cluster.

use std::cell::LazyCell;
use std::collections::HashSet;

use proxy_syntax::Diagnostic;

use crate::kind::resource::{Resource, ResourceId};
use crate::kind::split::Traffic;
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;
use crate::policy::balance::Balance;
use crate::policy::upstream_http::UpstreamHttp;

/// Routes with a `hash` that none of their targets uses.
pub(super) fn unused_hashes(set: &ConfigSet, hosts: &[&Resource]) -> Vec<Diagnostic> {
    let ignores = |id: &ResourceId| set.resolve(id).is_some_and(|it| ignores_hash(&it));
    let mut warnings = Vec::new();
    for host in hosts {
        let Spec::VirtualHost(spec) = &host.spec else {
            continue;
        };
        for (index, route) in spec.routes.iter().enumerate() {
            let Some(to) = route.to.as_ref().filter(|_| !route.hash.is_empty()) else {
                continue;
            };
            let targets = to.references(host.namespace(), "to", Traffic::Http, None);
            if targets.into_iter().all(|it| ignores(&it.target)) {
                let text = "no target of this route balances by it; set `balance: maglev` or \
                            `ring_hash` there, or remove it";
                warnings.push(host.diagnostic(&format!("routes[{index}].hash"), text));
            }
        }
    }
    warnings
}

/// HTTP/1.1 clusters that offer h2.
pub(super) fn unusable_h2(set: &ConfigSet) -> Vec<Diagnostic> {
    // The clients of a TCP listener choose the protocol themselves.
    let tcp_only =
        LazyCell::new(|| &targets(set, Kind::Listener) - &targets(set, Kind::VirtualHost));
    let text = "requests use HTTP/1.1, and fail if an endpoint selects h2; set `http: auto`, or \
                remove h2";
    set.of_kind(Kind::Cluster)
        .filter(|cluster| is_h1_offering_h2(cluster) && !tcp_only.contains(&cluster.id()))
        .map(|cluster| cluster.diagnostic("tls.alpn", text))
        .collect()
}

/// Everything that the resources of one kind refer to.
fn targets(set: &ConfigSet, kind: Kind) -> HashSet<ResourceId> {
    let resources = set.of_kind(kind);
    let references = resources.flat_map(|it| it.spec.references(it.namespace()));
    references.map(|it| it.target).collect()
}

fn ignores_hash(target: &Resource) -> bool {
    let balance = match &target.spec {
        Spec::Cluster(cluster) => cluster.balance,
        Spec::Service(service) => service.balance,
        _ => return false,
    };
    !matches!(balance, Balance::RingHash | Balance::Maglev)
}

fn is_h1_offering_h2(resource: &Resource) -> bool {
    let Spec::Cluster(cluster) = &resource.spec else {
        return false;
    };
    let mut offered = cluster.tls.iter().flat_map(|tls| tls.alpn.iter().flatten());
    cluster.http() == UpstreamHttp::H1 && offered.any(|name| name.as_str() == "h2")
}
