//! Counters per virtual host and per route, with a bounded number of series.
//!
//! A series is created by its first request, and removed with its virtual host or route. Requests
//! that would need a series beyond the limits are counted in an overflow series.
//!
//! A worker finds a route's counters by the route's address. Only its first request for a route
//! after a config change locks the node's table.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use proxy_config::VirtualHost;
use proxy_config::compiled::{CompiledConfig, ResourceName, Route};

use super::counters::RouteCounters;
use crate::by_address::ByAddress;

/// The number of virtual hosts that have series of their own.
const HOSTS_MAX: usize = 500;
/// The number of routes that have series of their own.
const ROUTES_MAX: usize = 1000;
/// How many of those may be unnamed, so that they leave capacity for the named ones.
const UNNAMED_ROUTES_MAX: usize = 500;
/// The label value of the overflow series. No name starts with `_`.
const OVERFLOW: &str = "_other";

/// The counters of one series, by worker.
type Counters = Arc<[RouteCounters]>;

/// The series of a node. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct RouteStats(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    workers: usize,
    config: Arc<CompiledConfig>,
    hosts: BTreeMap<ResourceName, HostSeries>,
    route_count: usize,
    unnamed_route_count: usize,
    other_hosts: Option<Counters>,
    other_routes: Option<Counters>,
}

#[derive(Debug)]
struct HostSeries {
    /// Its version in [`Table::config`].
    host: Arc<VirtualHost>,
    counters: Counters,
    routes: BTreeMap<RouteLabel, Counters>,
}

/// What identifies a route in its virtual host from one config to the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum RouteLabel {
    Name(Arc<str>),
    Index(usize),
}

impl RouteLabel {
    fn of(route: &Route) -> Self {
        let name = route.name.clone();
        name.map_or_else(|| Self::Index(route.index), Self::Name)
    }

    fn is_unnamed(&self) -> bool {
        matches!(self, Self::Index(_))
    }
}

impl fmt::Display for RouteLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Index(index) => index.fmt(f),
        }
    }
}

/// One series, for a scrape.
#[derive(Debug)]
pub(crate) struct Series {
    pub(crate) labels: Vec<(&'static str, String)>,
    pub(crate) workers: Counters,
}

impl RouteStats {
    pub(crate) fn new(workers: usize) -> Self {
        let table = Table {
            workers,
            ..Table::default()
        };
        Self(Arc::new(Mutex::new(table)))
    }

    /// Removes the series that a new config has no virtual host or route for. Must be called before
    /// the workers get that config.
    pub(crate) fn apply(&self, config: &Arc<CompiledConfig>) {
        let table = &mut *self.table();
        table.config = config.clone();
        table.hosts.retain(|name, series| {
            let host = config.virtual_hosts.get(name);
            host.map(|host| series.update(host)).is_some()
        });
        let labels = table.hosts.values().flat_map(|host| host.routes.keys());
        table.route_count = labels.clone().count();
        table.unnamed_route_count = labels.filter(|label| label.is_unnamed()).count();
    }

    /// The series of the virtual hosts.
    pub(crate) fn hosts(&self) -> Vec<Series> {
        let series = |host: &dyn fmt::Display, workers: &Counters| Series {
            labels: vec![("virtual_host", host.to_string())],
            workers: workers.clone(),
        };
        let table = self.table();
        let own = table.hosts.iter();
        let own = own.map(|(name, host)| series(name, &host.counters));
        let other = table.other_hosts.iter();
        own.chain(other.map(|other| series(&OVERFLOW, other)))
            .collect()
    }

    /// The series of the routes.
    pub(crate) fn routes(&self) -> Vec<Series> {
        let series =
            |host: &dyn fmt::Display, route: &dyn fmt::Display, workers: &Counters| Series {
                labels: vec![
                    ("virtual_host", host.to_string()),
                    ("route", route.to_string()),
                ],
                workers: workers.clone(),
            };
        let table = self.table();
        let mut all = Vec::with_capacity(table.route_count + 1);
        for (name, host) in &table.hosts {
            let routes = host.routes.iter();
            all.extend(routes.map(|(label, workers)| series(name, label, workers)));
        }
        let other = table.other_routes.iter();
        all.extend(other.map(|other| series(&OVERFLOW, &OVERFLOW, other)));
        all
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl HostSeries {
    /// Keeps the series of the routes that `host` still has.
    fn update(&mut self, host: &Arc<VirtualHost>) {
        if !Arc::ptr_eq(&self.host, host) {
            self.host = host.clone();
            let labels = host.routes().map(|(_, route)| RouteLabel::of(route));
            let kept: HashSet<_> = labels.filter(|it| self.routes.contains_key(it)).collect();
            self.routes.retain(|label, _| kept.contains(label));
        }
    }
}

impl Table {
    /// The counters of the route's virtual host and of the route. Either is missing if the request
    /// started under an older config, and the current one lacks it.
    fn counters(&mut self, route: &Route) -> [Option<Counters>; 2] {
        let workers = self.workers;
        let zeros = || -> Counters { (0..workers).map(|_| RouteCounters::default()).collect() };
        let name = &route.virtual_host;
        let Some(host) = self.config.virtual_hosts.get(name) else {
            return [None, None];
        };
        if self.hosts.len() >= HOSTS_MAX && !self.hosts.contains_key(name) {
            let overflow = [&mut self.other_hosts, &mut self.other_routes];
            return overflow.map(|other| Some(other.get_or_insert_with(zeros).clone()));
        }
        let series = self.hosts.entry(name.clone());
        let series = series.or_insert_with(|| HostSeries {
            host: host.clone(),
            counters: zeros(),
            routes: BTreeMap::new(),
        });
        let label = RouteLabel::of(route);
        let is_full = self.route_count >= ROUTES_MAX
            || (label.is_unnamed() && self.unnamed_route_count >= UNNAMED_ROUTES_MAX);
        let in_place = host.route_at(route.index);
        let own = match series.routes.get(&label) {
            Some(counters) => Some(counters.clone()),
            None if in_place.is_none_or(|current| current.name != route.name) => None,
            None if is_full => Some(self.other_routes.get_or_insert_with(zeros).clone()),
            None => {
                self.route_count += 1;
                self.unnamed_route_count += usize::from(label.is_unnamed());
                Some(series.routes.entry(label).or_insert_with(zeros).clone())
            }
        };
        [Some(series.counters.clone()), own]
    }
}

/// A worker's access to the series.
#[derive(Debug)]
pub(crate) struct WorkerRouteStats {
    node: RouteStats,
    worker: usize,
    by_route: RefCell<ByAddress<Cached>>,
}

#[derive(Debug)]
struct Cached {
    counters: [Option<Counters>; 2],
    /// Keeps the key from being reused.
    _route: Weak<Route>,
}

impl WorkerRouteStats {
    pub(crate) fn new(node: RouteStats, worker: usize) -> Self {
        Self {
            node,
            worker,
            by_route: RefCell::default(),
        }
    }

    /// Calls `count` with this worker's counters for the route's virtual host, and for the route.
    #[inline]
    pub(crate) fn count(&self, route: &Arc<Route>, count: impl Fn(&RouteCounters)) {
        let mut by_route = self.by_route.borrow_mut();
        let cached = by_route.entry(Arc::as_ptr(route).addr());
        let cached = cached.or_insert_with(|| self.look_up(route));
        for counters in cached.counters.iter().flatten() {
            count(&counters[self.worker]);
        }
    }

    #[cold]
    fn look_up(&self, route: &Arc<Route>) -> Cached {
        Cached {
            counters: self.node.table().counters(route),
            _route: Arc::downgrade(route),
        }
    }

    /// Forgets the lookups, because a new config may have removed series and freed capacity.
    pub(crate) fn reset(&self) {
        self.by_route.take();
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::TargetNode;
    use proxy_config::{compile, parse_documents};

    use super::*;

    /// Virtual hosts `h0`, `h1` and so on. Each has `unnamed` routes, and then `named` ones.
    fn config(hosts: usize, unnamed: usize, named: usize) -> Arc<CompiledConfig> {
        let names = (0..named).map(|index| format!("name: r{index},"));
        let names = std::iter::repeat_n(String::new(), unnamed).chain(names);
        let routes: String = names.map(|name| format!("{{{name} to: a}},")).collect();
        let mut text = "{kind: Cluster, name: a, endpoints: ['127.0.0.1:1']}".to_owned();
        for host in 0..hosts {
            text += &format!(
                "\n---\n{{kind: VirtualHost, name: h{host}, domains: [h{host}], routes: [{routes}]}}"
            );
        }
        let set = parse_documents("test", &text)
            .unwrap()
            .into_iter()
            .collect();
        let node = TargetNode {
            node: "n1".parse().unwrap(),
            labels: BTreeMap::new(),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        compile(&set, &node, None, model::ConfigRevision(1)).config
    }

    fn start(config: &Arc<CompiledConfig>) -> WorkerRouteStats {
        let node = RouteStats::new(1);
        node.apply(config);
        WorkerRouteStats::new(node, 0)
    }

    fn request_every_route(worker: &WorkerRouteStats, config: &CompiledConfig) {
        for (_, route) in config.virtual_hosts.values().flat_map(|host| host.routes()) {
            worker.count(route, |counters| counters.requests.increment());
        }
    }

    /// The number of series with a label of their own, and the requests in the overflow series.
    fn own_and_overflow(all: &[Series]) -> (usize, u64) {
        let (other, own): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.labels[0].1 == OVERFLOW);
        let requests = other.iter().map(|other| other.workers[0].requests.read());
        (own.len(), requests.sum())
    }

    #[test]
    fn routes_beyond_the_limits_share_a_series_and_their_host_stays_exact() {
        let config = config(
            1,
            UNNAMED_ROUTES_MAX + 3,
            ROUTES_MAX - UNNAMED_ROUTES_MAX + 2,
        );
        let worker = start(&config);
        assert!(worker.node.routes().is_empty(), "there was no traffic");
        request_every_route(&worker, &config);
        let routes = worker.node.routes();
        assert_eq!(own_and_overflow(&routes), (ROUTES_MAX, 5));
        assert!(routes.iter().any(|series| series.labels[1].1 == "r499"));
        let requests = worker.node.hosts()[0].workers[0].requests.read();
        assert_eq!(requests, ROUTES_MAX as u64 + 5);
    }

    #[test]
    fn hosts_beyond_the_limit_share_a_series_and_removed_ones_free_capacity() {
        let many = config(HOSTS_MAX + 2, 1, 0);
        let worker = start(&many);
        request_every_route(&worker, &many);
        assert_eq!(own_and_overflow(&worker.node.hosts()), (HOSTS_MAX, 2));

        let few = config(1, 2, 0);
        worker.node.apply(&few);
        worker.reset();
        request_every_route(&worker, &few);
        assert_eq!(own_and_overflow(&worker.node.routes()), (2, 2));
    }

    #[test]
    fn a_request_that_outlives_its_route_creates_no_series() {
        let worker = start(&config(1, 1, 0));
        request_every_route(&worker, &config(2, 0, 2));
        assert_eq!(worker.node.hosts().len(), 1);
        assert!(worker.node.routes().is_empty());
    }
}
