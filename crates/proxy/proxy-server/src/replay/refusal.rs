//! Finds a cluster that takes over traffic although all of its endpoints refuse connections.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::DnsName;
use proxy_config::compiled::{Cluster, DiscoveryTarget, Endpoint, EndpointSource};

use super::trace::NodeState;

/// Whether all endpoints of `cluster` refuse connections. A cluster that keeps an endpoint of those
/// `serving` the traffic today is not dialed, because the change did not break that one.
pub(super) fn refuses_connections<'a>(
    cluster: &Cluster,
    serving: impl Iterator<Item = &'a Arc<Cluster>>,
    node: &dyn NodeState,
) -> bool {
    let running: Vec<Arc<Cluster>> = serving.filter_map(|it| node.cluster(&it.key)).collect();
    let today = Vec::from_iter(running.iter().flat_map(|it| it.endpoints.iter()));
    let known: HashSet<SocketAddr> = today.iter().map(|it| it.address).collect();
    endpoints(cluster, &today).is_some_and(|all| {
        !all.is_empty()
            && all.iter().all(|it| !known.contains(&it.address))
            && all.iter().all(|it| node.refuses(cluster, it))
    })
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
