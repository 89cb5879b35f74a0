//! Finds settings that do not fit their cluster.

use std::collections::BTreeSet;

use proxy_syntax::Diagnostic;

use crate::kind::resource::{Resource, ResourceId};
use crate::kind::split::Traffic;
use crate::kind::{Kind, Spec};
use crate::pipeline::link::Linked;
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

/// The HTTP/1.1 clusters among `ids` that offer h2.
pub(super) fn unusable_h2(linked: &Linked, ids: &BTreeSet<ResourceId>) -> Vec<Diagnostic> {
    // The clients of a TCP listener choose the protocol themselves.
    let is_tcp_only = |id: &ResourceId| {
        let is_used_by = |kind| linked.referrers(id).any(|it| it.kind == kind);
        is_used_by(Kind::Listener) && !is_used_by(Kind::VirtualHost)
    };
    let text = "requests use HTTP/1.1, and fail if an endpoint selects h2; set `http: auto`, or \
                remove h2";
    let clusters = ids.iter().filter(|id| id.kind == Kind::Cluster);
    (clusters.filter_map(|id| linked.applied.resource(id)))
        .filter(|cluster| is_h1_offering_h2(cluster) && !is_tcp_only(&cluster.id()))
        .map(|cluster| cluster.diagnostic("tls.alpn", text))
        .collect()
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
