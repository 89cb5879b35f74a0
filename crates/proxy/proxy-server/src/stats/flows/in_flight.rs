//! The ages of the requests in flight, by flow.
//!
//! A request that hangs is in no counter until it times out. So each request holds a slot in its
//! worker's list, and the worker's tick publishes the ages of the old ones.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mesh_report::report::InFlight;
use parking_lot::Mutex;
use slab::Slab;
use tokio::time::Instant;

use super::FlowCounters;
use crate::stats::counters::latency_bucket;

/// Younger requests are not reported.
const AGE_MIN: Duration = Duration::from_millis(500);

/// How far a request has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Waiting,
    Streaming,
    /// It has been counted as a success, and its age means nothing.
    Tunnel,
}

/// One worker's requests in flight.
#[derive(Debug)]
pub(crate) struct Requests {
    slots: RefCell<Slab<Slot>>,
    published: PublishedAges,
    worker: usize,
}

/// Keeps a request in the list until it is dropped.
#[derive(Debug)]
pub(crate) struct TrackedRequest<'a> {
    requests: &'a Requests,
    pub(crate) key: RequestKey,
}

/// Identifies a request for as long as its [`TrackedRequest`] exists.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestKey(usize);

/// What each worker found at its last tick. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct PublishedAges(Arc<[Mutex<BySeries>]>);

type BySeries = BTreeMap<u64, InFlight>;

#[derive(Debug)]
struct Slot {
    flow: Rc<FlowCounters>,
    started: Instant,
    phase: Phase,
}

impl Requests {
    pub(super) fn new(published: PublishedAges, worker: usize) -> Self {
        Self {
            slots: RefCell::default(),
            published,
            worker,
        }
    }

    /// Adds a request that waits for its response.
    #[inline]
    pub(crate) fn track(&self, flow: Rc<FlowCounters>, started: Instant) -> TrackedRequest<'_> {
        let slot = Slot {
            flow,
            started,
            phase: Phase::Waiting,
        };
        TrackedRequest {
            requests: self,
            key: RequestKey(self.slots.borrow_mut().insert(slot)),
        }
    }

    #[inline]
    pub(crate) fn set_phase(&self, key: RequestKey, phase: Phase) {
        if let Some(slot) = self.slots.borrow_mut().get_mut(key.0) {
            slot.phase = phase;
        }
    }

    /// The start of the oldest request that waits for its response.
    pub(crate) fn oldest_waiting(&self) -> Option<Instant> {
        let slots = self.slots.borrow();
        let waiting = slots.iter().filter(|(_, it)| it.phase == Phase::Waiting);
        waiting.map(|(_, it)| it.started).min()
    }

    /// Makes the ages at `now` available to the node's reports.
    pub(crate) fn publish(&self, now: Instant) {
        let mut found = BySeries::new();
        for (_, slot) in &*self.slots.borrow() {
            if slot.phase == Phase::Tunnel || now - slot.started <= AGE_MIN {
                continue;
            }
            let series = &slot.flow.series;
            let flow = found.entry(series.id).or_insert_with(|| InFlight {
                key: series.key.clone(),
                ..InFlight::default()
            });
            let ages = match slot.phase {
                Phase::Waiting => &mut flow.waiting,
                _ => &mut flow.streaming,
            };
            ages.0[latency_bucket(now - slot.started)] += 1;
        }
        let own = &self.published.0[self.worker];
        *own.lock() = found;
    }
}

impl Drop for TrackedRequest<'_> {
    #[inline]
    fn drop(&mut self) {
        self.requests.slots.borrow_mut().remove(self.key.0);
    }
}

impl PublishedAges {
    pub(super) fn new(workers: usize) -> Self {
        Self((0..workers).map(|_| Mutex::default()).collect())
    }

    /// The sum of all workers.
    pub(super) fn read(&self) -> Vec<InFlight> {
        let mut sums = BySeries::new();
        for worker in &*self.0 {
            for (id, flow) in &*worker.lock() {
                let add = |sum: &mut InFlight| {
                    for bucket in 0..flow.waiting.0.len() {
                        sum.waiting.0[bucket] += flow.waiting.0[bucket];
                        sum.streaming.0[bucket] += flow.streaming.0[bucket];
                    }
                };
                sums.entry(*id)
                    .and_modify(add)
                    .or_insert_with(|| flow.clone());
            }
        }
        sums.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::flows::{FlowParts, FlowStats, WorkerFlows};

    #[test]
    fn old_requests_are_summed_over_workers_by_phase_until_they_end() {
        let node = FlowStats::new(2);
        let workers = [0, 1].map(|index| WorkerFlows::new(node.clone(), index));
        let parts = FlowParts {
            listener: &"edge".into(),
            route: None,
            cluster: None,
        };
        let (start, age) = (Instant::now(), Duration::from_secs(3));
        let track = |(index, started, phase): (usize, Instant, Phase)| {
            let worker = &workers[index];
            let request = worker.in_flight.track(worker.get(parts), started);
            worker.in_flight.set_phase(request.key, phase);
            request
        };
        let requests = [
            (0, start, Phase::Waiting),
            (1, start, Phase::Waiting),
            (1, start + age, Phase::Waiting),
            (1, start, Phase::Streaming),
            (0, start, Phase::Tunnel),
        ]
        .map(track);
        let read = || {
            for worker in &workers {
                worker.in_flight.publish(start + age);
            }
            node.ages.read()
        };
        let [flow] = &read()[..] else { panic!() };
        assert_eq!((flow.waiting.count(), flow.streaming.count()), (2, 1));
        assert_eq!(flow.waiting.0[latency_bucket(age)], 2);
        drop(requests);
        assert_eq!(read(), []);
    }
}
