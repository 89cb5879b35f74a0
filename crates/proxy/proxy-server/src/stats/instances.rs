//! The service instances that run on this node, and their calls in flight.
//!
//! The service port delivers calls only to these. They come from the node itself, never from a
//! peer or the store, so a caller cannot make the node connect anywhere else.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use mesh_report::report::{Counters, Traffic};
use parking_lot::{Mutex, MutexGuard};
use proxy_config::compiled::ResourceName;
use tokio::sync::Notify;

use super::calls::CallStats;

/// The instances that the service port delivers calls to. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct HostedInstances(Arc<Mutex<Table>>);

/// An instance in [`HostedInstances`]. Dropping it closes and removes the instance.
#[derive(Debug)]
pub struct HostedInstance {
    table: HostedInstances,
    state: Arc<InstanceState>,
}

/// What the node and the connections to an instance share.
#[derive(Debug)]
pub(crate) struct InstanceState {
    pub(crate) service: ResourceName,
    id: Arc<str>,
    /// The address of its endpoint in the service's local cluster.
    pub(crate) address: SocketAddr,
    /// Its own part of the node's calls, from its first connection on.
    pub(crate) calls: OnceLock<CallStats>,
    started: AtomicU64,
    finished: AtomicU64,
    /// The calls in flight of [`CallKind::Stream`].
    streams: AtomicU64,
    /// The calls in flight of [`CallKind::Tunnel`].
    tunnels: AtomicU64,
    waiting: WaitingCalls,
    /// The calls that got a response, and then stayed in flight.
    begun: AtomicU64,
    ending_streams: Notify,
    is_closed: AtomicBool,
    is_failing: AtomicBool,
    closing: Notify,
}

/// The calls in flight of [`CallKind::Waiting`], in two cohorts.
///
/// A reader closes the open cohort whenever the other one is empty. It thus learns how long a call
/// has waited, without a timestamp or a lock for each call.
#[derive(Debug, Default)]
struct WaitingCalls {
    cohorts: [AtomicU64; 2],
    /// The index of the cohort that calls join.
    open: AtomicUsize,
    closed_at: Mutex<Option<Instant>>,
}

/// Whether a call ends by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// It does, as far as is known.
    Request,
    /// A request for whose response the client is waiting.
    Waiting,
    /// A request whose response body is being relayed.
    Responding,
    /// An event stream or a gRPC stream, which may or may not.
    Stream,
    /// An upgraded or TCP connection, which stays open even while it is idle.
    Tunnel,
}

/// Counts a call as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct CallGuard<'a> {
    instance: &'a InstanceState,
    kind: CallKind,
    /// Its index in [`WaitingCalls::cohorts`], while it waits.
    cohort: usize,
}

/// By service and instance id.
type Table = HashMap<(ResourceName, Arc<str>), Arc<InstanceState>>;

impl HostedInstances {
    /// Adds an instance, whose endpoint in the service's local cluster has this `address`. An
    /// earlier instance with the same id is closed.
    pub fn add(&self, service: ResourceName, id: &str, address: SocketAddr) -> HostedInstance {
        let state = Arc::new(InstanceState {
            service,
            id: id.into(),
            address,
            calls: OnceLock::new(),
            started: AtomicU64::new(0),
            finished: AtomicU64::new(0),
            streams: AtomicU64::new(0),
            tunnels: AtomicU64::new(0),
            waiting: WaitingCalls::default(),
            begun: AtomicU64::new(0),
            ending_streams: Notify::new(),
            is_closed: AtomicBool::new(false),
            is_failing: AtomicBool::new(false),
            closing: Notify::new(),
        });
        if let Some(replaced) = self.lock().insert(state.key(), state.clone()) {
            replaced.close();
        }
        let table = self.clone();
        HostedInstance { table, state }
    }

    /// Sets the response to health queries. Calls are delivered regardless, since one may name the
    /// instance.
    pub fn set_failing(&self, service: &ResourceName, id: &str, is_failing: bool) {
        if let Some(state) = self.find(service.clone(), id) {
            state.is_failing.store(is_failing, Ordering::Relaxed);
        }
    }

    /// The instance with this id, unless it is closed.
    pub(crate) fn find(&self, service: ResourceName, id: &str) -> Option<Arc<InstanceState>> {
        let found = self.lock().get(&(service, id.into())).cloned();
        found.filter(|state| !state.is_closed())
    }

    /// The calls that each instance has received, by its id.
    pub(crate) fn read(&self) -> BTreeMap<String, Counters> {
        let states = Vec::from_iter(self.lock().values().cloned());
        let mut all = BTreeMap::<String, Counters>::new();
        for state in states {
            let counters = all.entry(state.id.to_string()).or_default();
            counters.has_outcomes = true;
            counters
                .calls
                .extend(state.calls.get().into_iter().flat_map(CallStats::read));
        }
        all
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl HostedInstance {
    /// The label with which an instance asks callers for the calls that its trial lacks.
    pub const TRIAL_LABEL: &str = "skein/trial";

    /// The number of requests, tunnels and TCP connections in flight.
    pub fn in_flight(&self) -> u64 {
        // In this order, so that no call is seen to finish without being seen to start.
        let finished = self.state.finished.load(Ordering::SeqCst);
        self.started() - finished
    }

    /// Whether every call in flight is a tunnel, a TCP connection, an event stream or a gRPC stream.
    pub fn has_only_streams(&self) -> bool {
        let tunnels = self.state.tunnels.load(Ordering::SeqCst);
        self.in_flight() <= tunnels + self.state.streams.load(Ordering::SeqCst)
    }

    /// Whether an event stream or a gRPC stream is in flight.
    pub fn has_streams(&self) -> bool {
        self.state.streams.load(Ordering::SeqCst) > 0
    }

    /// Whether a tunnel or a TCP connection is open.
    pub fn has_tunnels(&self) -> bool {
        self.state.tunnels.load(Ordering::SeqCst) > 0
    }

    /// The number of requests that wait for a response.
    pub fn waiting(&self) -> u64 {
        let cohorts = self.state.waiting.cohorts.iter();
        cohorts.map(|it| it.load(Ordering::SeqCst)).sum()
    }

    /// The number of waits that have ended with the start of a stream, a tunnel or a long response.
    pub fn begun_responses(&self) -> u64 {
        self.state.begun.load(Ordering::Relaxed)
    }

    /// A time for which some request has waited at least. It is measured between the calls of this
    /// method, which must therefore be regular.
    pub fn longest_wait(&self, now: Instant) -> Duration {
        let waiting = &self.state.waiting;
        let mut closed_at = waiting.closed_at.lock();
        let closed = 1 - waiting.open.load(Ordering::SeqCst);
        if waiting.cohorts[closed].load(Ordering::SeqCst) == 0 {
            waiting.open.store(closed, Ordering::SeqCst);
            *closed_at = Some(now);
        }
        closed_at.map_or(Duration::ZERO, |it| now.duration_since(it))
    }

    /// The calls of all callers, including those in flight.
    pub fn traffic(&self) -> Traffic {
        let mut sum = Traffic::default();
        for call in self.state.calls.get().into_iter().flat_map(CallStats::read) {
            sum.add(&call.traffic);
        }
        sum
    }

    /// Resets the streams that are in flight, except TCP connections.
    pub fn end_streams(&self) {
        self.state.ending_streams.notify_waiters();
    }

    /// The number of calls so far. It stops growing when callers no longer use the instance.
    pub fn started(&self) -> u64 {
        self.state.started.load(Ordering::SeqCst)
    }

    /// Refuses new calls as not delivered, so that callers retry them elsewhere. Once
    /// [`Self::in_flight`] is 0 after this, no call reaches the instance.
    pub fn close(&self) {
        self.state.close();
    }
}

impl Drop for HostedInstance {
    fn drop(&mut self) {
        self.close();
        let (mut table, key) = (self.table.lock(), self.state.key());
        if (table.get(&key)).is_some_and(|state| Arc::ptr_eq(state, &self.state)) {
            table.remove(&key);
        }
    }
}

impl InstanceState {
    /// Starts a call, unless the instance is closed.
    pub(crate) fn start_call(&self) -> Option<CallGuard<'_>> {
        // Count first: a node that closes the instance and then sees no call must be right.
        self.started.fetch_add(1, Ordering::SeqCst);
        let guard = CallGuard {
            instance: self,
            kind: CallKind::Request,
            cohort: 0,
        };
        (!self.is_closed()).then_some(guard)
    }

    /// Completes when the instance is closed.
    pub(crate) async fn closed(&self) {
        let closing = self.closing.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.closing.notify_waiters();
    }

    fn key(&self) -> (ResourceName, Arc<str>) {
        (self.service.clone(), self.id.clone())
    }
}

impl CallGuard<'_> {
    /// Awaits `work`, and counts the call by its current `kind`. Returns `None` if it
    /// `may_end`, and the instance's streams are ended.
    pub(crate) async fn run<F: Future>(
        &mut self,
        mut work: Pin<&mut F>,
        kind: impl Fn() -> CallKind,
        may_end: bool,
    ) -> Option<F::Output> {
        let mut ending = pin!(self.instance.ending_streams.notified());
        poll_fn(|cx| {
            if let Poll::Ready(output) = work.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            self.set_kind(kind());
            if matches!(self.kind, CallKind::Stream | CallKind::Tunnel) && may_end {
                ending.as_mut().poll(cx).map(|()| None)
            } else {
                Poll::Pending
            }
        })
        .await
    }

    fn set_kind(&mut self, kind: CallKind) {
        let previous = std::mem::replace(&mut self.kind, kind);
        if previous == kind {
            return;
        }
        if kind == CallKind::Waiting {
            self.cohort = self.instance.waiting.open.load(Ordering::SeqCst);
        } else if previous == CallKind::Waiting && kind != CallKind::Request {
            self.instance.begun.fetch_add(1, Ordering::Relaxed);
        }
        let counter = |kind| match kind {
            CallKind::Request | CallKind::Responding => None,
            CallKind::Waiting => Some(&self.instance.waiting.cohorts[self.cohort]),
            CallKind::Stream => Some(&self.instance.streams),
            CallKind::Tunnel => Some(&self.instance.tunnels),
        };
        if let Some(counter) = counter(previous) {
            counter.fetch_sub(1, Ordering::SeqCst);
        }
        if let Some(counter) = counter(kind) {
            counter.fetch_add(1, Ordering::SeqCst);
        }
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.set_kind(CallKind::Request);
        self.instance.finished.fetch_add(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn api() -> ResourceName {
        ResourceName {
            namespace: "default".into(),
            name: "api".into(),
        }
    }

    #[test]
    fn a_closed_instance_finishes_its_calls_and_starts_no_others() {
        let table = HostedInstances::default();
        let instance = table.add(api(), "a", ([127, 0, 0, 1], 1).into());
        let state = table.find(api(), "a").unwrap();
        let call = state.start_call().unwrap();
        assert!(state.closed().now_or_never().is_none());

        instance.close();
        assert!(state.closed().now_or_never().is_some());
        assert!(state.start_call().is_none() && table.find(api(), "a").is_none());
        assert_eq!(instance.in_flight(), 1);
        drop(call);
        assert_eq!(instance.in_flight(), 0);
    }

    #[test]
    fn the_longest_wait_is_that_of_one_call_however_calls_overlap() {
        let table = HostedInstances::default();
        let instance = table.add(api(), "a", ([127, 0, 0, 1], 1).into());
        let (state, start) = (table.find(api(), "a").unwrap(), Instant::now());
        let wait = || {
            let mut call = state.start_call().unwrap();
            call.set_kind(CallKind::Waiting);
            call
        };
        let longest = |second| instance.longest_wait(start + Duration::from_secs(second));
        let mut short = wait();
        for second in 0..10 {
            assert_eq!(longest(second), Duration::ZERO);
            drop(std::mem::replace(&mut short, wait()));
        }
        let mut stuck = wait();
        for second in 10..20 {
            assert_eq!(longest(second).as_secs(), second - 10);
            drop(std::mem::replace(&mut short, wait()));
        }
        assert_eq!(instance.waiting(), 2);
        stuck.set_kind(CallKind::Stream);
        drop(short);
        assert_eq!((instance.waiting(), longest(20)), (0, Duration::ZERO));
        assert_eq!(instance.begun_responses(), 1);
    }

    #[test]
    fn dropping_a_replaced_instance_keeps_its_successor() {
        let table = HostedInstances::default();
        let [first, second] =
            [1, 2].map(|port| table.add(api(), "a", ([127, 0, 0, 1], port).into()));
        assert!(first.state.is_closed());
        drop(first);
        assert_eq!(table.find(api(), "a").unwrap().address.port(), 2);
        drop(second);
        assert!(table.lock().is_empty());
    }
}
