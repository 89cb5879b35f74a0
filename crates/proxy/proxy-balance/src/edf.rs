//! Weighted round robin by earliest deadline first (EDF).
//!
//! The host with the earliest deadline is picked, and its deadline advances by one step. With steps
//! of 1/weight, any run of (sum of weights) picks contains each host exactly weight times, evenly
//! spread. With steps of (active + 1)/weight, loaded hosts are picked later.
//!
//! This is Envoy's `EdfLoadBalancerBase` with two differences. Hosts start at evenly spread phases
//! that differ between workers, so picks are smooth and workers are not in lockstep. And hosts keep
//! their deadlines when the eligible set changes, so flapping health does not favour the first
//! host.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use crate::hosts::Host;

/// The step for weight 1, in virtual time. It is fine enough for weights near 2^32 to keep their
/// proportions, and leaves room for 2^64 steps.
const STEP: u128 = 1 << 64;

/// The unit of `wait`: a delay of one step.
pub(crate) const ONE_STEP: u64 = 1 << 16;

/// The fractional part of the golden ratio, times 2^64. Any number of its multiples are evenly
/// spread over the unit interval (Knuth, The Art of Computer Programming, 6.4).
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// The EDF queue of one priority level.
#[derive(Debug)]
pub(crate) struct EdfScheduler {
    seed: u64,
    /// The initial offset of the most recently added host, in units of 2^-64 steps.
    phase: u64,
    /// The hosts in the queue.
    hosts: Arc<[Host]>,
    queue: BinaryHeap<Reverse<QueueEntry>>,
    /// The last deadline of each of the cluster's endpoints, by index; 0 if it has had none.
    deadlines: Vec<u128>,
    /// The virtual time: the deadline of the last pick.
    now: u128,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueEntry {
    deadline: u128,
    /// The host's position in `hosts`.
    position: usize,
}

impl EdfScheduler {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            phase: mix(seed),
            hosts: Arc::new([]),
            queue: BinaryHeap::new(),
            deadlines: Vec::new(),
            now: 0,
        }
    }

    /// Returns the endpoint index of the next host, skipping those in `avoid` unless all are.
    /// `wait` gives the delay until a host's next pick: [`ONE_STEP`] for plain round robin.
    pub(crate) fn next(
        &mut self,
        hosts: &Arc<[Host]>,
        wait: impl Fn(usize) -> u64,
        avoid: &[usize],
    ) -> Option<usize> {
        if !Arc::ptr_eq(&self.hosts, hosts) {
            self.set_hosts(hosts);
        }
        let mut skipped = Vec::new();
        while let Some(Reverse(entry)) = self.queue.peek()
            && avoid.contains(&self.hosts[entry.position].index)
        {
            skipped.extend(self.queue.pop());
        }
        if self.queue.is_empty() {
            self.queue.extend(skipped.drain(..));
        }
        let chosen = self.pop_earliest(wait);
        self.queue.extend(skipped);
        chosen
    }

    fn pop_earliest(&mut self, wait: impl Fn(usize) -> u64) -> Option<usize> {
        let mut top = self.queue.peek_mut()?;
        let Reverse(entry) = &mut *top;
        let host = self.hosts[entry.position];
        // A host that was skipped may be behind. It gets one pick, not a burst.
        self.now = self.now.max(entry.deadline);
        let wait = u128::from(wait(host.index).max(1));
        entry.deadline = self.now + step(host) * wait / u128::from(ONE_STEP);
        self.deadlines[host.index] = entry.deadline;
        Some(host.index)
    }

    /// Replaces the hosts. Those with a future deadline keep it; the others get a new one.
    fn set_hosts(&mut self, hosts: &Arc<[Host]>) {
        let endpoints = hosts.iter().map(|host| host.index + 1).max().unwrap_or(0);
        self.deadlines
            .resize(endpoints.max(self.deadlines.len()), 0);
        let joins = |host: &&Host| self.deadlines[host.index] <= self.now;
        let mut joining: Vec<&Host> = hosts.iter().filter(joins).collect();
        // Hosts of equal weight get consecutive phases, which are evenly spread. The order differs
        // between workers, so that retries from one host do not all go to the same next host.
        joining.sort_by_key(|host| (host.weight, mix(self.seed ^ host.index as u64)));
        for host in joining {
            self.phase = self.phase.wrapping_add(GOLDEN);
            let offset = step(*host) * u128::from(self.phase) / STEP;
            self.deadlines[host.index] = self.now + 1 + offset;
        }
        let entries = hosts.iter().enumerate().map(|(position, host)| {
            Reverse(QueueEntry {
                deadline: self.deadlines[host.index],
                position,
            })
        });
        self.queue = entries.collect();
        self.hosts = Arc::clone(hosts);
    }
}

fn step(host: Host) -> u128 {
    STEP / u128::from(host.weight)
}

/// The finalizer of SplitMix64 (Steele, Lea and Flood, 2014): every input bit moves every output
/// bit.
fn mix(seed: u64) -> u64 {
    let mut bits = seed.wrapping_add(GOLDEN);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
