//! Counters of the calls that this node's instances receive, by caller and service.
//!
//! A connection has one caller and one service, so it looks up its counters once. Counting an
//! allowed call takes no lock, and allocates only for a kind of call that has not been seen.

use std::collections::BTreeMap;
use std::slice;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_report::report::{CallTraffic, OVERFLOW, ObservedCall};
use parking_lot::Mutex;
use proxy_config::compiled::{Caller, ResourceName};

use super::counters::{Counter, latency_bucket};
use super::flows::{TrafficCounters, read};
use super::outcome::OutcomeClass;
use super::signal::Signal;

/// The number of pairs of a caller and a service with counters of their own. Further ones share.
const PAIRS_MAX: usize = 10_000;
/// The number of combinations of a method and a path prefix that are observed per pair.
const PREFIXES_MAX: usize = 32;
/// The number of methods that are observed per pair for all other paths.
const METHODS_MAX: usize = 8;
/// A longer method or path prefix is observed as any method or path.
const OBSERVED_BYTES_MAX: usize = 128;

/// The calls that a node has received. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct CallStats {
    workers: usize,
    /// `None` is the pair that counts the calls beyond [`PAIRS_MAX`].
    pairs: Arc<Mutex<BTreeMap<Option<PairKey>, Arc<Pair>>>>,
}

/// One worker's access to the counters of one caller and service.
#[derive(Debug)]
pub(crate) struct CallCounters {
    pair: Arc<Pair>,
    /// The same calls, of the connection's instance alone.
    instance: Arc<Pair>,
    worker: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PairKey {
    caller: Caller,
    service: ResourceName,
}

#[derive(Debug)]
struct Pair {
    caller: Arc<str>,
    service: Arc<str>,
    workers: Box<[WorkerCounters]>,
    prefixes: [KindSlot; PREFIXES_MAX],
    methods: [KindSlot; METHODS_MAX],
    /// The allowed calls that fit no slot, and TCP connections.
    other: AtomicU64,
}

#[derive(Debug, Default)]
struct WorkerCounters {
    traffic: TrafficCounters,
    denied: Denials,
    would_deny: Denials,
}

#[derive(Debug, Default)]
struct Denials {
    count: Counter,
    /// The reason for the latest one. Only a report contends for the lock.
    reason: Mutex<String>,
}

/// Slots are filled in order and never change, so workers search them without a lock.
type KindSlot = OnceLock<Box<Kind>>;

#[derive(Debug)]
struct Kind {
    method: Box<str>,
    prefix: Option<Box<str>>,
    count: AtomicU64,
}

impl CallStats {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            workers,
            pairs: Arc::default(),
        }
    }

    /// The counters that the worker with index `worker` uses for this caller and service. They
    /// also count in the `instance`'s own stats.
    pub(crate) fn counters(
        &self,
        caller: &Caller,
        service: &ResourceName,
        instance: &OnceLock<Self>,
        worker: usize,
    ) -> CallCounters {
        let instance = instance.get_or_init(|| Self::new(self.workers));
        CallCounters {
            pair: self.pair(caller, service),
            instance: instance.pair(caller, service),
            worker,
        }
    }

    fn pair(&self, caller: &Caller, service: &ResourceName) -> Arc<Pair> {
        let mut pairs = self.pairs.lock();
        let mut key = Some(PairKey {
            caller: caller.clone(),
            service: service.clone(),
        });
        if pairs.len() >= PAIRS_MAX && !pairs.contains_key(&key) {
            key = None;
        }
        let new = |key: &Option<PairKey>| Arc::new(Pair::new(key.as_ref(), self.workers));
        pairs.entry(key).or_insert_with_key(new).clone()
    }

    /// Forgets the pairs without connections whose caller or service no longer exists.
    pub(crate) fn retain(&self, exists: impl Fn(&ResourceName) -> bool) {
        let is_current = |key: &PairKey| match &key.caller {
            Caller::Service(caller) => exists(caller) && exists(&key.service),
            Caller::Edge | Caller::Forward => exists(&key.service),
        };
        self.pairs
            .lock()
            .retain(|key, pair| Arc::strong_count(pair) > 1 || key.as_ref().is_none_or(is_current));
    }

    /// The calls since the start, for each pair that has any.
    pub(crate) fn read(&self) -> Vec<CallTraffic> {
        let calls = self.pairs().into_iter().map(|pair| pair.read());
        calls.filter(|call| !call.traffic.is_empty()).collect()
    }

    /// The kinds of call that were allowed.
    pub(crate) fn observed(&self) -> Vec<ObservedCall> {
        let pairs = self.pairs();
        pairs.iter().flat_map(|pair| pair.observed()).collect()
    }

    /// A copy, so that reading does not hold the lock that new connections need.
    fn pairs(&self) -> Vec<Arc<Pair>> {
        self.pairs.lock().values().cloned().collect()
    }
}

impl CallCounters {
    /// Counts a call when it starts, because a stream or connection may last for days.
    pub(crate) fn count_start(&self) {
        self.update(|it| it.traffic.requests.increment());
    }

    /// Counts how a call ended. A tunnel has no `latency`.
    pub(crate) fn count_end(&self, class: OutcomeClass, latency: Option<Duration>) {
        let bucket = latency.map(latency_bucket);
        self.update(|it| it.traffic.count_end(class, bucket));
    }

    pub(crate) fn count_signal(&self, signal: Signal) {
        self.update(|it| it.traffic.signals.count(signal));
    }

    pub(crate) fn count_denied(&self, reason: &str) {
        self.update(|it| it.denied.add(reason));
    }

    pub(crate) fn count_would_deny(&self, reason: &str) {
        self.update(|it| it.would_deny.add(reason));
    }

    /// Notes an allowed HTTP request by its method and normalized path.
    pub(crate) fn observe_request(&self, method: &str, path: &str) {
        let (pair, prefix) = (&self.pair, first_segment(path));
        let is_counted = method.len() <= OBSERVED_BYTES_MAX
            && ((prefix.is_some() && count_kind(&pair.prefixes, method, prefix))
                || count_kind(&pair.methods, method, None));
        if !is_counted {
            pair.other.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Notes an allowed TCP connection.
    pub(crate) fn observe_connection(&self) {
        self.pair.other.fetch_add(1, Ordering::Relaxed);
    }

    fn update(&self, update: impl Fn(&WorkerCounters)) {
        update(&self.pair.workers[self.worker]);
        update(&self.instance.workers[self.worker]);
    }
}

impl Pair {
    fn new(key: Option<&PairKey>, workers: usize) -> Self {
        Self {
            caller: key.map_or_else(|| OVERFLOW.into(), |key| key.caller.to_string().into()),
            service: key.map_or_else(|| OVERFLOW.into(), |key| key.service.to_string().into()),
            workers: (0..workers).map(|_| WorkerCounters::default()).collect(),
            prefixes: Default::default(),
            methods: Default::default(),
            other: AtomicU64::new(0),
        }
    }

    fn read(&self) -> CallTraffic {
        let mut sum = CallTraffic {
            caller: self.caller.clone(),
            service: self.service.clone(),
            ..CallTraffic::default()
        };
        for worker in &self.workers {
            sum.add(&CallTraffic {
                traffic: read(slice::from_ref(&worker.traffic)),
                denied: worker.denied.count.read(),
                denied_by: worker.denied.reason(),
                would_deny: worker.would_deny.count.read(),
                would_deny_by: worker.would_deny.reason(),
                ..CallTraffic::default()
            });
        }
        sum
    }

    fn observed(&self) -> impl Iterator<Item = ObservedCall> {
        let call = |kind: Option<&Kind>, count: &AtomicU64| ObservedCall {
            caller: self.caller.clone(),
            service: self.service.clone(),
            method: kind.map(|kind| kind.method.to_string()),
            path_prefix: kind.and_then(|kind| kind.prefix.as_deref().map(str::to_owned)),
            count: count.load(Ordering::Relaxed),
        };
        let other = call(None, &self.other);
        let slots = self.prefixes.iter().chain(&self.methods);
        let kinds = slots.filter_map(OnceLock::get);
        let calls = kinds.map(move |kind| call(Some(&**kind), &kind.count));
        calls.chain([other]).filter(|call| call.count > 0)
    }
}

impl Denials {
    fn add(&self, reason: &str) {
        self.count.increment();
        reason.clone_into(&mut self.reason.lock());
    }

    fn reason(&self) -> Option<String> {
        Some(self.reason.lock().clone()).filter(|reason| !reason.is_empty())
    }
}

/// Counts a call in its slot, or in the first free one. Returns false if there is neither.
fn count_kind(slots: &[KindSlot], method: &str, prefix: Option<&str>) -> bool {
    let new = || {
        Box::new(Kind {
            method: method.into(),
            prefix: prefix.map(Box::from),
            count: AtomicU64::new(0),
        })
    };
    let mut kinds = slots.iter().map(|slot| slot.get_or_init(new));
    let found = kinds.find(|kind| kind.prefix.as_deref() == prefix && *kind.method == *method);
    if let Some(kind) = found {
        kind.count.fetch_add(1, Ordering::Relaxed);
    }
    found.is_some()
}

/// The first segment of a path with its leading slash, if it can be written in a rule as it is.
fn first_segment(path: &str) -> Option<&str> {
    let rest = path.strip_prefix('/')?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let length = rest.bytes().take_while(|byte| is_plain(*byte)).count();
    let is_whole = match rest.as_bytes().get(length) {
        None => true,
        Some(next) => *next == b'/' && length > 0,
    };
    (is_whole && length < OBSERVED_BYTES_MAX).then(|| &path[..=length])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(name: &str) -> ResourceName {
        ResourceName {
            namespace: "default".into(),
            name: name.into(),
        }
    }

    #[test]
    fn only_a_plain_first_segment_is_a_prefix() {
        for (path, expected) in [
            ("/", Some("/")),
            ("/v1", Some("/v1")),
            ("/v1/", Some("/v1")),
            ("/shop.Cart/Add", Some("/shop.Cart")),
            ("//v1", None),
            ("/v1;session=x/items", None),
            ("/a%2Fb", None),
            ("/é", None),
            ("*", None),
        ] {
            assert_eq!(first_segment(path), expected, "{path}");
        }
        assert_eq!(first_segment(&format!("/{}", "a".repeat(200))), None);
    }

    #[test]
    fn observations_are_bounded_and_become_less_specific() {
        let stats = CallStats::new(1);
        let counters = stats.counters(&Caller::Edge, &name("api"), &OnceLock::new(), 0);
        for index in 0..100 {
            counters.observe_request("GET", &format!("/{index}/items"));
        }
        for index in 0..100 {
            counters.observe_request(&format!("M{index}"), "/");
        }
        let observed = stats.observed();
        assert_eq!(observed.len(), PREFIXES_MAX + METHODS_MAX + 1);
        assert_eq!(observed.iter().map(|it| it.count).sum::<u64>(), 200);
        let any_path = &observed[PREFIXES_MAX];
        assert_eq!(any_path.method.as_deref(), Some("GET"));
        assert_eq!(
            (any_path.path_prefix.as_deref(), any_path.count),
            (None, 68)
        );
        assert_eq!(observed.last().unwrap().method, None);
    }

    #[test]
    fn a_pair_sums_its_workers_and_outlives_its_connections_but_not_its_service() {
        let (stats, web) = (CallStats::new(2), Caller::Service(name("web")));
        let instances = [OnceLock::new(), OnceLock::new()];
        let [first, second] =
            [0, 1].map(|worker| stats.counters(&web, &name("api"), &instances[worker], worker));
        first.count_start();
        first.count_denied("a rule");
        second.count_start();
        second.count_end(OutcomeClass::Error, None);
        let errors = instances.map(|it| it.get().unwrap().read()[0].traffic.errors);
        assert_eq!(errors, [0, 1]);
        stats.retain(|_| false);
        drop((first, second));
        stats.retain(|_| true);

        let [call] = &stats.read()[..] else { panic!() };
        assert_eq!(call.denied_by.as_deref(), Some("a rule"));
        let traffic = call.traffic;
        assert_eq!((traffic.requests, traffic.errors, call.denied), (2, 1, 1));
        stats.retain(|name| *name.name != *"web");
        assert_eq!(stats.read(), []);
    }
}
