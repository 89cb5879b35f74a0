//! Counters per flow: a listener, route and cluster that requests pass together.
//!
//! They feed the node's reports. Unlike the metrics of a route, they outlive it for a while, so
//! that the traffic before and after a config change can be compared.
//!
//! A worker finds a flow by the addresses of its parts. Only its first request of a flow after a
//! config change locks the node's table.

mod in_flight;

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mesh_report::report::{
    Counters, Flow, FlowKey, LATENCY_BOUNDS_MICROS, Latency, OVERFLOW, SERVICE_PORT, Traffic,
};
use parking_lot::{Mutex, MutexGuard};
use proxy_config::compiled::Route;

pub(crate) use self::in_flight::{Phase, RequestKey, TrackedRequest};
use self::in_flight::{PublishedAges, Requests};
use super::counters::{Counter, latency_bucket};
use super::outcome::OutcomeClass;
use super::signal::{Signal, SignalCounters};
use crate::by_address::PointerHasher;

/// The number of flows with counters of their own. Further ones share a flow per listener.
const FLOWS_MAX: usize = 10_000;
/// How long a flow is kept that has had no traffic since the last config change.
const UNUSED_RETENTION: Duration = Duration::from_secs(600);

/// The parts of a flow.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FlowParts<'a> {
    /// The listener's name.
    pub(crate) listener: &'a Arc<str>,
    pub(crate) route: Option<&'a Arc<Route>>,
    /// The cluster's key.
    pub(crate) cluster: Option<&'a Arc<str>>,
}

impl FlowParts<'_> {
    pub(crate) fn key(&self) -> FlowKey {
        let label = |route: &Arc<Route>| {
            let name = route.name.clone().or_else(|| self.called_service());
            name.unwrap_or_else(|| route.index.to_string().into())
        };
        FlowKey {
            listener: self.listener.clone(),
            host: self.route.map(|it| it.virtual_host.to_string().into()),
            route: self.route.map(label),
            cluster: self.cluster.cloned(),
        }
    }

    /// Names the one route of the service port after the Service whose local cluster it led to.
    fn called_service(&self) -> Option<Arc<str>> {
        if **self.listener != *SERVICE_PORT {
            return None;
        }
        let Some(cluster) = self.cluster else {
            return Some("rejected".into());
        };
        let name = cluster.strip_prefix("default/").unwrap_or(cluster);
        Some(name.replacen("local:", "", 1).into())
    }

    fn addresses(&self) -> Addresses {
        Addresses {
            listener: Arc::as_ptr(self.listener).addr(),
            route: self.route.map_or(0, |route| Arc::as_ptr(route).addr()),
            cluster: self.cluster.map_or(0, |key| Arc::as_ptr(key).addr()),
        }
    }
}

/// One worker's counters for one flow, or for all its traffic.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(super) struct TrafficCounters {
    pub(super) requests: Counter,
    errors: Counter,
    client_errors: Counter,
    latency: [Counter; LATENCY_BOUNDS_MICROS.len() + 1],
    pub(super) signals: SignalCounters,
}

impl TrafficCounters {
    /// Counts the outcome of a request, and its latency by the index of its bucket.
    #[inline]
    pub(super) fn count_end(&self, class: OutcomeClass, bucket: Option<usize>) {
        match class {
            OutcomeClass::Success => {}
            OutcomeClass::ClientError => self.client_errors.increment(),
            OutcomeClass::Error => self.errors.increment(),
        }
        if let Some(bucket) = bucket {
            self.latency[bucket].increment();
        }
    }
}

/// Sums the counters of all workers.
pub(super) fn read(workers: &[TrafficCounters]) -> Traffic {
    let mut sum = Traffic::default();
    for worker in workers {
        sum.add(&Traffic {
            requests: worker.requests.read(),
            errors: worker.errors.read(),
            client_errors: worker.client_errors.read(),
            latency: Latency(worker.latency.each_ref().map(Counter::read)),
            outcomes: worker.signals.read(),
        });
    }
    sum
}

/// The flows of a node. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct FlowStats {
    started: Instant,
    /// By worker index.
    total: Arc<[TrafficCounters]>,
    table: Arc<Mutex<Table>>,
    ages: PublishedAges,
}

#[derive(Debug, Default)]
struct Table {
    flows: HashMap<FlowKey, TableEntry>,
    last_id: u64,
}

#[derive(Debug)]
struct TableEntry {
    series: Arc<Series>,
    /// When a reading first found that no worker holds the series.
    unused_since: Option<Instant>,
}

#[derive(Debug)]
struct Series {
    id: u64,
    key: FlowKey,
    workers: Box<[TrafficCounters]>,
}

impl FlowStats {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            started: Instant::now(),
            total: (0..workers).map(|_| TrafficCounters::default()).collect(),
            table: Arc::default(),
            ages: PublishedAges::new(workers),
        }
    }

    /// The traffic since the start, without that of endpoints. Removes the flows that have expired.
    pub(crate) fn read(&self, now: Instant) -> Counters {
        let mut all = Vec::new();
        self.table().flows.retain(|_, entry| {
            if Arc::strong_count(&entry.series) == 1 {
                entry.unused_since.get_or_insert(now);
            }
            all.push(entry.series.clone());
            let since = entry.unused_since;
            since.is_none_or(|since| now - since < UNUSED_RETENTION)
        });
        let flow = |series: Arc<Series>| Flow {
            key: series.key.clone(),
            series: series.id,
            traffic: read(&series.workers),
        };
        let flows = all.into_iter().map(flow);
        Counters {
            span_ms: (now - self.started).as_millis() as u64,
            total: read(&self.total),
            flows: flows.filter(|flow| !flow.traffic.is_empty()).collect(),
            in_flight: self.ages.read(),
            has_outcomes: true,
            ..Counters::default()
        }
    }

    fn series(&self, mut key: FlowKey) -> Arc<Series> {
        let Table { flows, last_id } = &mut *self.table();
        if flows.len() >= FLOWS_MAX && !flows.contains_key(&key) {
            key.host = Some(OVERFLOW.into());
            key.route = Some(OVERFLOW.into());
            key.cluster = None;
        }
        let entry = flows.entry(key).or_insert_with_key(|key| {
            *last_id += 1;
            let workers = self.total.iter().map(|_| TrafficCounters::default());
            TableEntry {
                series: Arc::new(Series {
                    id: *last_id,
                    key: key.clone(),
                    workers: workers.collect(),
                }),
                unused_since: None,
            }
        });
        entry.unused_since = None;
        entry.series.clone()
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

/// A worker's access to the flows.
#[derive(Debug)]
pub(crate) struct WorkerFlows {
    node: FlowStats,
    worker: usize,
    cache: RefCell<HashMap<Addresses, Rc<FlowCounters>, BuildHasherDefault<PointerHasher>>>,
    pub(crate) in_flight: Requests,
}

/// The addresses of [`FlowParts`]; 0 for a part that is absent.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Addresses {
    listener: usize,
    route: usize,
    cluster: usize,
}

/// One worker's access to the counters of one flow.
#[derive(Debug)]
pub(crate) struct FlowCounters {
    series: Arc<Series>,
    total: Arc<[TrafficCounters]>,
    worker: usize,
    // These keep the addresses from being reused.
    _listener: Arc<str>,
    _route: Option<Weak<Route>>,
    _cluster: Option<Arc<str>>,
}

impl WorkerFlows {
    pub(crate) fn new(node: FlowStats, worker: usize) -> Self {
        Self {
            in_flight: Requests::new(node.ages.clone(), worker),
            node,
            worker,
            cache: RefCell::default(),
        }
    }

    #[inline]
    pub(crate) fn get(&self, flow: FlowParts<'_>) -> Rc<FlowCounters> {
        let mut cache = self.cache.borrow_mut();
        let cached = cache.entry(flow.addresses());
        cached.or_insert_with(|| self.look_up(flow)).clone()
    }

    /// Forgets the lookups, because a new config has new addresses.
    pub(crate) fn reset(&self) {
        self.cache.take();
    }

    #[cold]
    fn look_up(&self, flow: FlowParts<'_>) -> Rc<FlowCounters> {
        Rc::new(FlowCounters {
            series: self.node.series(flow.key()),
            total: self.node.total.clone(),
            worker: self.worker,
            _listener: flow.listener.clone(),
            _route: flow.route.map(Arc::downgrade),
            _cluster: flow.cluster.cloned(),
        })
    }
}

impl FlowCounters {
    /// Counts a request or connection.
    #[inline]
    pub(crate) fn count(&self, class: OutcomeClass, time: Option<Duration>) {
        let bucket = time.map(latency_bucket);
        self.update(|counters| {
            counters.requests.increment();
            counters.count_end(class, bucket);
        });
    }

    #[inline]
    pub(crate) fn count_signal(&self, signal: Signal) {
        self.update(|counters| counters.signals.count(signal));
    }

    /// Counts the error of a session that was counted as a success when it opened.
    pub(crate) fn count_late_error(&self) {
        self.update(|counters| counters.errors.increment());
        self.count_signal(Signal::Error);
    }

    #[inline]
    fn update(&self, update: impl Fn(&TrafficCounters)) {
        update(&self.series.workers[self.worker]);
        update(&self.total[self.worker]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(worker: &WorkerFlows, cluster: usize) {
        let flow = FlowParts {
            listener: &"edge".into(),
            route: None,
            cluster: Some(&format!("default/c{cluster}").into()),
        };
        worker.get(flow).count(OutcomeClass::Success, None);
    }

    #[test]
    fn flows_beyond_the_limit_share_one_and_the_total_stays_exact() {
        let node = FlowStats::new(1);
        let worker = WorkerFlows::new(node.clone(), 0);
        (0..FLOWS_MAX + 3).for_each(|cluster| count(&worker, cluster));
        let counters = node.read(Instant::now());
        assert_eq!(counters.flows.len(), FLOWS_MAX + 1);
        assert_eq!(counters.total.requests, FLOWS_MAX as u64 + 3);
        let by_host = counters.group_by(|key| key.host.as_deref());
        assert_eq!(by_host[OVERFLOW].requests, 3);
    }

    #[test]
    fn a_flow_survives_a_config_change_and_expires_if_it_gets_no_more_traffic() {
        let node = FlowStats::new(2);
        let workers = [0, 1].map(|index| WorkerFlows::new(node.clone(), index));
        count(&workers[0], 1);
        count(&workers[0], 2);
        workers[0].reset();
        let start = Instant::now();
        let before = node.read(start);
        count(&workers[1], 1);
        node.read(start + UNUSED_RETENTION);
        let after = node.read(start + UNUSED_RETENTION);
        let requests = after.flows.iter().map(|flow| flow.traffic.requests);
        assert_eq!(Vec::from_iter(requests), [2]);

        count(&workers[0], 2);
        let added = node.read(start + UNUSED_RETENTION).since(&before);
        let by_cluster = added.group_by(|key| key.cluster.as_deref());
        assert_eq!(by_cluster["default/c2"].requests, 1, "it is a new series");
    }
}
