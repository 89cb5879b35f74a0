//! Finds a cluster that takes over traffic although all of its endpoints refuse connections.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::DnsName;
use proxy_config::compiled::{Cluster, DiscoveryTarget, Endpoint, EndpointSource};

use super::trace::Trace;

/// Describes one endpoint of `cluster` if all of them refuse connections. A cluster that keeps an
/// endpoint of those `serving` the traffic today is not dialed, because the change did not break it.
pub(super) fn refusing_endpoint<'a>(
    cluster: &Cluster,
    serving: impl Iterator<Item = &'a Arc<Cluster>>,
    new: &Trace<'_>,
) -> Option<String> {
    let running: Vec<Arc<Cluster>> = serving.filter_map(|it| new.node.cluster(&it.key)).collect();
    let today = Vec::from_iter(running.iter().flat_map(|it| it.endpoints.iter()));
    let endpoints = endpoints(cluster, &today)?;
    let known: HashSet<SocketAddr> = today.iter().map(|it| it.address).collect();
    // The same change may open a listener at the endpoint's address.
    let ports: HashSet<u16> = (new.config.listeners.values().map(|it| it.bind.port())).collect();
    let is_excused =
        |it: &Endpoint| known.contains(&it.address) || ports.contains(&it.address.port());
    if endpoints.iter().any(is_excused) {
        return None;
    }
    let all_refuse = endpoints.iter().all(|it| new.node.refuses(cluster, it));
    let first = endpoints.first().filter(|_| all_refuse)?;
    Some(first.label())
}

/// All endpoints of `cluster`, or `None` if it needs a lookup that `today` has no result for.
fn endpoints(cluster: &Cluster, today: &[&Endpoint]) -> Option<Vec<Endpoint>> {
    let mut all = cluster.endpoints.to_vec();
    for lookup in cluster.lookups.iter() {
        let DiscoveryTarget::Name(DnsName::Host { name, port }) = &lookup.origin else {
            return None;
        };
        let has_name = |endpoint: &Endpoint| {
            matches!(
                &endpoint.source,
                EndpointSource::Resolved(DnsName::Host { name: known, .. }) if known == name
            )
        };
        let count = all.len();
        all.extend(today.iter().filter(|it| has_name(it)).map(|it| Endpoint {
            address: SocketAddr::new(it.address.ip(), *port),
            ..Endpoint::clone(it)
        }));
        if all.len() == count {
            return None;
        }
    }
    Some(all)
}
