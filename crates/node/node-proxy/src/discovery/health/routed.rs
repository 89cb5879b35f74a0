//! The TCP endpoints that this node's listeners lead to.
//!
//! Other clusters do not count: a firewall may rightly drop what this node never sends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use model::NodeName;
use proxy_config::compiled::{CompiledConfig, Protocol, Split};
use proxy_server::{ProxyServer, is_own_address};

/// A node with more endpoints on other machines judges its network by a sample of this size.
const SAMPLE_MAX: usize = 256;

/// A snapshot. Building it takes time proportional to the routes and their endpoints.
#[derive(Debug, Default)]
pub(super) struct Routed {
    /// By the address that is dialed.
    pub(super) targets: BTreeMap<SocketAddr, Target>,
    /// Those on other machines: one of each machine, then a second of each, and so on.
    pub(super) remote: Vec<SocketAddr>,
}

#[derive(Debug)]
pub(super) struct Target {
    /// The key of a cluster that has it.
    pub(super) cluster: Arc<str>,
    pub(super) is_service_port: bool,
    /// Whether it is an HTTP server or a service port. Others, such as MySQL, may ban a client that
    /// keeps connecting without logging in.
    pub(super) tolerates_dials: bool,
}

impl Routed {
    pub(super) fn new(config: &CompiledConfig, proxy: &ProxyServer, node: &NodeName) -> Self {
        let mut targets = BTreeMap::new();
        // Behind a NAT, this node's own service port has an address that no interface has.
        let mut hosted = BTreeSet::new();
        for (key, is_http) in tcp_clusters(config) {
            let cluster = proxy.cluster(&key);
            for endpoint in cluster.iter().flat_map(|cluster| cluster.endpoints.iter()) {
                if let Some(address) = proxy.dial_address(&key, endpoint) {
                    if endpoint.instance.iter().any(|it| it.node == *node) {
                        hosted.insert(address.ip());
                    }
                    targets.entry(address).or_insert_with(|| Target {
                        cluster: Arc::clone(&key),
                        is_service_port: endpoint.instance.is_some(),
                        tolerates_dials: is_http || endpoint.instance.is_some(),
                    });
                }
            }
        }
        let remote = sample(targets.keys().copied(), |address| {
            hosted.contains(&address.ip()) || is_own_address(address)
        });
        Self { targets, remote }
    }
}

/// Whether a UDP listener leads to the cluster with this key.
pub(super) fn carries_udp(config: &CompiledConfig, key: &str) -> bool {
    let mut listeners = config.listeners.values();
    listeners.any(|listener| match &listener.protocol {
        Protocol::Udp(udp) => udp.to.references_cluster(key),
        _ => false,
    })
}

/// The keys of the clusters that get TCP traffic, and whether an HTTP route leads to each.
fn tcp_clusters(config: &CompiledConfig) -> BTreeMap<Arc<str>, bool> {
    let mut clusters = BTreeMap::new();
    let mut add = |split: &Split, is_http: bool| {
        for target in &split.targets {
            *clusters.entry(target.cluster.key.clone()).or_default() |= is_http;
        }
    };
    for listener in config.listeners.values() {
        match &listener.protocol {
            Protocol::Http(http) => {
                let hosts = http.router.virtual_hosts();
                let routes = hosts.iter().flat_map(|host| host.routes());
                let splits = routes.filter_map(|(_, route)| route.action.split());
                splits.for_each(|split| add(split, true));
            }
            Protocol::Tcp(tcp) => add(&tcp.to, false),
            Protocol::TlsPassthrough(passthrough) => {
                let splits = passthrough.routes.routes().iter().map(|route| &route.to);
                (splits.chain(&passthrough.to)).for_each(|split| add(split, false));
            }
            Protocol::Udp(_) => {}
        }
    }
    clusters
}

fn sample(
    addresses: impl Iterator<Item = SocketAddr>,
    is_own: impl Fn(SocketAddr) -> bool,
) -> Vec<SocketAddr> {
    let mut machines = BTreeMap::<IpAddr, Vec<SocketAddr>>::new();
    for address in addresses {
        machines.entry(address.ip()).or_default().push(address);
    }
    let others = machines.into_values().filter(|ports| !is_own(ports[0]));
    let ranked = others
        .take(SAMPLE_MAX)
        .flat_map(|ports| (0_usize..).zip(ports));
    let ranked = BTreeSet::from_iter(ranked).into_iter().take(SAMPLE_MAX);
    ranked.map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_covers_other_machines_before_further_ports() {
        let address = |machine, port| SocketAddr::from(([10, 0, 0, machine], port));
        let all = (1..=3).flat_map(|machine| (1..1000).map(move |port| address(machine, port)));
        let sample = sample(all, |other| other.ip() == address(2, 1).ip());
        assert_eq!(sample[..3], [address(1, 1), address(3, 1), address(1, 2)]);
        assert_eq!(sample.len(), SAMPLE_MAX);
    }
}
