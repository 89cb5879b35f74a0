//! A limit with `scope: mesh`. Reads no clock.
//!
//! Every node has a copy of each bucket. It takes a token for its own requests at once, and for
//! those of other nodes when they are reported. Whatever the delay lets through overdraws the
//! bucket and is paid back, so the long-term rate is exact.
//! `docs/internals/decisions/0008-mesh-rate-limits.md` has the design.

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::bucket::{Exceeded, MILLISECOND, Nanos, Rate, SECOND, nanos};
use super::pacer::Pacer;
use super::table::{Slot, Table, TableStats};
use crate::shares::ShareExchange;
use crate::shares::limit::{PendingKey, SharedLimit};
use crate::shares::report::Usage;

/// The maximum number of keys that wait to be reported. Others try again with their next request.
const QUEUE_MAX: usize = 8192;

/// A bucket's debt is at most this many bursts and this many tokens more, which limits how long
/// a client is locked out after it has hit many nodes at once.
const DEBT_BURSTS_MAX: u64 = 4;
const DEBT_TOKENS_MAX: u64 = 64;

/// Two copies of a bucket may differ by this much because of the delay of gossip alone.
const DRIFT_MAX: Nanos = SECOND;

pub(super) struct MeshLimit {
    id: u64,
    rate: Rate,
    table: Table<MeshState>,
    queue: Mutex<Vec<u64>>,
    exchange: Arc<ShareExchange>,
    peer_requests: AtomicU64,
    skipped: AtomicU64,
}

/// The figures for the metrics of a mesh-wide limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct MeshStats {
    pub(super) table: TableStats,
    /// Requests that other nodes admitted.
    pub(super) peer_requests: u64,
    /// How often a key's usage did not fit into the queue.
    pub(super) skipped: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct MeshState {
    pacer: Pacer,
    unreported: Unreported,
    is_queued: bool,
}

/// This node's requests for a key since its last report.
#[derive(Debug, Clone, Copy, Default)]
struct Unreported {
    since: Nanos,
    admitted: u32,
    rejected: u32,
}

impl Unreported {
    /// Forgets requests whose tokens have been refilled. Peers would take them for a burst.
    fn expire(&mut self, rate: Rate, now: Nanos) {
        let is_refilled = self.rejected == 0 && now - self.since > rate.capacity;
        if is_refilled || self.admitted | self.rejected == 0 {
            (self.since, self.admitted) = (now, 0);
        }
    }
}

impl MeshLimit {
    /// Limits with the same `id` share their buckets across nodes.
    pub(super) fn start(
        id: u64,
        rate: Rate,
        exchange: &Arc<ShareExchange>,
        now: Instant,
    ) -> Arc<Self> {
        let limit = Arc::new(Self {
            id,
            rate,
            table: Table::new(now),
            queue: Mutex::default(),
            exchange: exchange.clone(),
            peer_requests: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
        });
        exchange.register(id, Arc::<Self>::downgrade(&limit));
        limit
    }

    /// Decides on a request to this node. Returns the bucket's debt after admitting it.
    pub(super) fn acquire(&self, key: u64, now: Instant) -> Result<Nanos, Exceeded> {
        let rate = self.rate;
        self.table.update(key, now, |slot, now| {
            let Slot { bucket, state, .. } = slot;
            let result = if !Pacer::applies_to(rate) {
                // Without pacing, peers have no use for rejections.
                bucket.try_take(rate, now)?;
                Ok(())
            } else if state.pacer.admits(bucket, rate, now) {
                bucket.take(rate.token, now);
                Ok(())
            } else {
                Err(bucket.reject(rate, now))
            };
            state.unreported.expire(rate, now);
            let count = match result {
                Ok(()) => &mut state.unreported.admitted,
                Err(_) => &mut state.unreported.rejected,
            };
            *count = count.saturating_add(1);
            self.enqueue(key, state);
            result.map(|()| bucket.debt(now))
        })
    }

    pub(super) fn stats(&self, now: Instant) -> MeshStats {
        MeshStats {
            table: self.table.stats(now),
            peer_requests: self.peer_requests.load(Ordering::Relaxed),
            skipped: self.skipped.load(Ordering::Relaxed),
        }
    }

    fn enqueue(&self, key: u64, state: &mut MeshState) {
        if state.is_queued {
            return;
        }
        let mut queue = self.queue();
        if queue.len() == QUEUE_MAX {
            self.skipped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        queue.push(key);
        state.is_queued = true;
        if queue.len() == 1 {
            self.exchange.mark_due(self.id);
        }
    }

    /// Calls `then` for a key that was drained from the queue, unless it has been evicted since.
    fn dequeue<T>(
        &self,
        key: u64,
        now: Instant,
        then: impl FnOnce(&mut Slot<MeshState>, Nanos) -> T,
    ) -> Option<T> {
        self.table.update_existing(key, now, |slot, now| {
            std::mem::take(&mut slot.state.is_queued).then(|| then(slot, now))
        })
    }

    fn debt_max(&self) -> Nanos {
        self.rate.capacity * DEBT_BURSTS_MAX + self.rate.token * DEBT_TOKENS_MAX
    }

    fn queue(&self) -> MutexGuard<'_, Vec<u64>> {
        self.queue.lock()
    }
}

impl SharedLimit for MeshLimit {
    fn drain_pending(&self, now: Instant) -> Vec<PendingKey> {
        let keys = std::mem::take(&mut *self.queue());
        let weigh = |slot: &mut Slot<MeshState>, now| {
            slot.state.unreported.expire(self.rate, now);
            // A client that spreads its requests over the nodes may leave no debt on any of them.
            let unreported = slot.state.unreported.admitted as f32 * self.rate.token as f32;
            Some((slot.bucket.debt(now) as f32 + unreported) / self.rate.capacity as f32)
        };
        let pending = keys.into_iter().filter_map(|key| {
            let weight = self.table.update_existing(key, now, weigh)?;
            Some(PendingKey { key, weight })
        });
        pending.collect()
    }

    fn take_usage(&self, key: u64, now: Instant) -> Option<Usage> {
        let usage = self.dequeue(key, now, |slot, now| {
            let unreported = std::mem::take(&mut slot.state.unreported);
            Usage {
                key,
                admitted: unreported.admitted,
                rejected: unreported.rejected,
                debt_ms: slot.bucket.debt(now) / MILLISECOND,
            }
        });
        usage.filter(|usage| usage.admitted > 0 || usage.rejected > 0 || usage.debt_ms > 0)
    }

    fn postpone(&self, key: u64, now: Instant) {
        self.dequeue(key, now, |slot, _| self.enqueue(key, &mut slot.state));
    }

    fn skip(&self, key: u64, now: Instant) {
        self.dequeue(key, now, |_, _| {
            self.skipped.fetch_add(1, Ordering::Relaxed)
        });
    }

    fn charge(&self, usage: &Usage, age: Duration, now: Instant) {
        let rate = self.rate;
        self.peer_requests
            .fetch_add(usage.admitted.into(), Ordering::Relaxed);
        // As in `Unreported::expire`.
        if usage.rejected == 0 && nanos(age) > rate.capacity {
            return;
        }
        self.table.update(usage.key, now, |slot, now| {
            let Slot { bucket, state, .. } = slot;
            if Pacer::applies_to(rate) {
                let requests = usage.admitted.saturating_add(usage.rejected);
                state.pacer.observe(requests, bucket, rate, now);
                if usage.rejected > 0 {
                    state.pacer.activate();
                }
            }
            let tokens = rate.token.saturating_mul(usage.admitted.into());
            let available = self.debt_max().saturating_sub(bucket.debt(now));
            bucket.take(tokens.min(available), now);
        });
    }

    /// Repairs a copy that has missed usage through a restart, a partition, lost reports or an
    /// eviction. The emptier copy wins.
    fn reconcile(&self, usage: &Usage, age: Duration, now: Instant) {
        let reported = usage.debt_ms.saturating_mul(MILLISECOND);
        let theirs = reported.min(self.debt_max()).saturating_sub(nanos(age));
        self.table.update_existing(usage.key, now, |slot, now| {
            let ours = slot.bucket.debt(now);
            if theirs > ours + DRIFT_MAX {
                // Adopting all of it would add the delay of each report to the debt.
                slot.bucket.take(theirs - ours - DRIFT_MAX, now);
            } else if ours > theirs + 2 * DRIFT_MAX {
                self.enqueue(usage.key, &mut slot.state);
            }
            Some(())
        });
    }
}

impl Drop for MeshLimit {
    fn drop(&mut self) {
        self.exchange.unregister(self.id);
    }
}
