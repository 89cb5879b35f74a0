//! What nodes exchange to divide a mesh-wide rate limit among them.
//!
//! Each node reports how many requests it has admitted and rejected for each key. The exchange
//! does no I/O: the node publishes its reports and hands it those of the peers.

mod inbox;
pub(crate) mod limit;
mod outbox;
pub(crate) mod report;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use inbox::Inbox;
use limit::SharedLimit;
use outbox::{DueLimit, Outbox};
use parking_lot::Mutex;
pub use summary::{Summarizer, Summary};
use tokio::sync::Notify;

/// Connects this node's mesh-wide rate limits to gossip.
pub struct ShareExchange {
    secret: [u8; 16],
    registry: Mutex<Registry>,
    became_due: Notify,
    outbox: Mutex<Outbox>,
    inbox: Mutex<Inbox>,
}

#[derive(Default)]
struct Registry {
    limits: BTreeMap<u64, Weak<dyn SharedLimit>>,
    /// The limits that have keys to report.
    due: BTreeSet<u64>,
}

/// The result of [`ShareExchange::report`].
#[derive(Debug)]
pub struct Publication {
    /// The text that replaces this node's report, if that has changed. Empty withdraws it.
    pub report: Option<String>,
    /// The earliest time for the next call.
    pub not_before: Instant,
    /// When to call again even without new usage, to withdraw the report.
    pub expiry: Option<Instant>,
}

impl ShareExchange {
    /// Limits and keys are hashed with `secret`, so only nodes with the same one share them.
    pub fn new(secret: [u8; 16]) -> Self {
        Self {
            secret,
            registry: Mutex::default(),
            became_due: Notify::new(),
            outbox: Mutex::new(Outbox::new(rand::random())),
            inbox: Mutex::default(),
        }
    }

    /// Whether this node runs any mesh-wide limit.
    pub fn has_limits(&self) -> bool {
        !self.registry.lock().limits.is_empty()
    }

    /// Waits until there may be usage to report.
    pub async fn has_usage(&self) {
        self.became_due.notified().await;
    }

    /// Adds new usage to this node's report, which takes at most `bytes` and changes once per
    /// `interval` on average.
    pub fn report(&self, bytes: usize, interval: Duration, now: Instant) -> Publication {
        let ids = std::mem::take(&mut self.registry.lock().due);
        let find = |id| self.limit(id).map(|limit| DueLimit { id, limit });
        let due: Vec<_> = ids.into_iter().filter_map(find).collect();
        let mut outbox = self.outbox.lock();
        Publication {
            report: outbox.update(&due, bytes, now),
            not_before: outbox.schedule(interval, now),
            expiry: outbox.expiry(),
        }
    }

    /// Applies what is new in the current reports of all live peers. Usage of a limit that this
    /// node does not run is ignored.
    pub fn receive(&self, reports: &[Arc<str>], now: Instant) {
        let batches = self.inbox.lock().new_batches(reports, now);
        // A peer's copy of a bucket may include the usage that a third node reports here. So all
        // usage is charged before any copy is compared.
        for apply in [<dyn SharedLimit>::charge, <dyn SharedLimit>::reconcile] {
            for batch in &batches {
                let age = Duration::from_millis(batch.age_ms.into());
                for usage in &batch.limits {
                    if let Some(limit) = self.limit(usage.limit) {
                        (usage.keys.iter()).for_each(|key| apply(&*limit, key, age, now));
                    }
                }
            }
        }
    }

    /// The secret that the nodes of a mesh have in common, for keyed hashes.
    pub fn secret(&self) -> &[u8; 16] {
        &self.secret
    }

    /// Adds a limit. It replaces one with the same id, which only old requests still use.
    pub(crate) fn register(&self, id: u64, limit: Weak<dyn SharedLimit>) {
        self.registry.lock().limits.insert(id, limit);
    }

    /// Removes a limit that has been dropped, unless another has replaced it.
    pub(crate) fn unregister(&self, id: u64) {
        let mut registry = self.registry.lock();
        let limit = registry.limits.get(&id);
        if limit.is_none_or(|limit| limit.strong_count() == 0) {
            registry.limits.remove(&id);
            registry.due.remove(&id);
        }
    }

    /// Records that a limit has keys to report.
    pub(crate) fn mark_due(&self, id: u64) {
        self.registry.lock().due.insert(id);
        self.became_due.notify_one();
    }

    fn limit(&self, id: u64) -> Option<Arc<dyn SharedLimit>> {
        self.registry.lock().limits.get(&id)?.upgrade()
    }
}

impl Default for ShareExchange {
    /// An exchange with a secret that no other node has.
    fn default() -> Self {
        Self::new(rand::random())
    }
}

impl fmt::Debug for ShareExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShareExchange").finish_non_exhaustive()
    }
}
