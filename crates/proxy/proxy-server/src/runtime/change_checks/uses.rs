//! Which clusters a node's traffic can reach, and where a change sends traffic that went elsewhere.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use proxy_config::compiled::{
    CompiledConfig, Labels, Listener, Protocol, ResourceName, Router, Split,
};
use proxy_config::filter::FilterConfig;
use proxy_config::{Authority, Domain, VirtualHost};

/// Stands for the `*` of a wildcard.
pub(super) const ANY_LABEL: &str = "skein-wildcard";

/// How a node uses a cluster.
#[derive(Default)]
pub(super) struct Usage {
    /// Whether more than UDP listeners use it.
    pub(super) has_connections: bool,
    /// The subsets that clients depend on, with `None` for all endpoints. Mirrors add none.
    pub(super) subsets: BTreeMap<Option<Labels>, Novelty>,
}

/// What a change does to the traffic for a subset.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Novelty {
    #[default]
    Unchanged,
    /// It gets traffic that the node did not forward before.
    Added,
    /// It gets traffic that may have gone elsewhere.
    Redirected,
}

/// One reference to a cluster.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Use<'a> {
    /// What selects the traffic within its listener or host.
    conditions: String,
    cluster: &'a ResourceName,
    subset: Option<&'a Labels>,
    /// Its share of that traffic, in units of 2^-32.
    share: u64,
}

impl Use<'_> {
    /// Whether `earlier` sent at least as much of the same traffic to the same endpoints.
    fn is_within(&self, earlier: &BTreeSet<Self>) -> bool {
        earlier.range::<Self, _>(self..).next().is_some_and(|it| {
            (&it.conditions, it.cluster, it.subset) == (&self.conditions, self.cluster, self.subset)
        })
    }
}

/// The clusters that `after` uses on this node.
pub(super) fn usages(
    before: &CompiledConfig,
    after: &CompiledConfig,
) -> BTreeMap<ResourceName, Usage> {
    let mut usages = BTreeMap::new();
    let mut routers = vec![(after.services.router(), Some(before.services.router()))];
    for listener in after.listeners.values() {
        let old = predecessor(before, listener);
        add(
            &mut usages,
            of_listener(listener),
            old.map(|it| of_listener(it)),
            !listener.is_udp(),
        );
        routers.extend(
            listener
                .router()
                .map(|it| (it, old.and_then(|it| it.router()))),
        );
    }
    // Most hosts are on several listeners.
    let mut seen = HashSet::new();
    for (router, old_router) in routers {
        for host in router.virtual_hosts() {
            let old = old_router
                .map(|it| earlier_hosts(it, host))
                .unwrap_or_default();
            if !seen.insert((host.name(), Vec::from_iter(old.keys().copied()))) {
                continue;
            }
            let earlier: BTreeSet<_> = old.values().flat_map(|it| of_host(it)).collect();
            // A catch-all that only responds, as with a 404, had no traffic to lose.
            let had_traffic = !earlier.is_empty() || old.contains_key(host.name());
            add(
                &mut usages,
                of_host(host),
                had_traffic.then_some(earlier),
                true,
            );
            for mirror in host.routes().flat_map(|(_, route)| &route.mirror) {
                usages
                    .entry(mirror.cluster.name.clone())
                    .or_default()
                    .has_connections = true;
            }
        }
    }
    usages
}

/// The listener that had the same address, or else the same name.
pub(super) fn predecessor<'a>(
    before: &'a CompiledConfig,
    listener: &Listener,
) -> Option<&'a Arc<Listener>> {
    let named = before.listeners.get(&listener.name);
    let mut candidates = named.into_iter().chain(before.listeners.values());
    candidates
        .find(|it| it.bind == listener.bind && it.is_udp() == listener.is_udp())
        .or(named)
}

/// A host name that the pattern matches.
pub(super) fn example_host(domain: &Domain) -> String {
    domain.to_string().replacen('*', ANY_LABEL, 1)
}

/// The hosts of `router` that serve the domains of `host`.
fn earlier_hosts<'a>(
    router: &'a Router,
    host: &VirtualHost,
) -> BTreeMap<&'a ResourceName, &'a Arc<VirtualHost>> {
    let serving = |it: &Authority| router.virtual_host(&it.to_string().replacen('*', ANY_LABEL, 1));
    host.domains()
        .iter()
        .filter_map(serving)
        .map(|it| (it.name(), it))
        .collect()
}

fn add<'a>(
    usages: &mut BTreeMap<ResourceName, Usage>,
    uses: BTreeSet<Use<'a>>,
    earlier: Option<BTreeSet<Use<'a>>>,
    has_connections: bool,
) {
    for used in uses {
        let novelty = match &earlier {
            Some(earlier) if used.is_within(earlier) => Novelty::Unchanged,
            Some(_) => Novelty::Redirected,
            None => Novelty::Added,
        };
        let usage = usages.entry(used.cluster.clone()).or_default();
        usage.has_connections |= has_connections;
        let known = usage.subsets.entry(used.subset.cloned()).or_default();
        *known = novelty.max(*known);
    }
}

fn of_listener(listener: &Listener) -> BTreeSet<Use<'_>> {
    let mut uses: BTreeSet<_> = of_filters(listener.filters().iter()).collect();
    let default = match &listener.protocol {
        Protocol::Http(_) => None,
        Protocol::Tcp(tcp) => Some(&tcp.to),
        Protocol::Udp(udp) => Some(&udp.to),
        Protocol::TlsPassthrough(passthrough) => {
            let routes = passthrough.routes.routes().iter();
            uses.extend(routes.flat_map(|it| of_split(&it.to, it.to_string())));
            passthrough.to.as_ref()
        }
    };
    uses.extend(
        default
            .into_iter()
            .flat_map(|to| of_split(to, String::new())),
    );
    uses
}

fn of_host(host: &VirtualHost) -> BTreeSet<Use<'_>> {
    let routes = host.routes().filter_map(|(conditions, route)| {
        Some(of_split(route.action.split()?, format!("{conditions:#}")))
    });
    routes.flatten().chain(of_filters(host.filters())).collect()
}

fn of_split(split: &Split, conditions: String) -> impl Iterator<Item = Use<'_>> {
    split.shares().map(move |(it, weight)| Use {
        conditions: conditions.clone(),
        cluster: &it.cluster.name,
        subset: it.subset.as_ref(),
        share: (u64::from(weight) << 32) / u64::from(split.total),
    })
}

fn of_filters<'a>(
    filters: impl Iterator<Item = &'a Arc<FilterConfig>>,
) -> impl Iterator<Item = Use<'a>> {
    let clusters = filters.flat_map(|it| it.kind.clusters());
    clusters.map(|cluster| Use {
        conditions: String::new(),
        cluster,
        subset: None,
        share: 1 << 32,
    })
}
