//! What the exchange needs from a mesh-wide rate limit.

use std::time::{Duration, Instant};

use super::report::Usage;

/// A key with usage that has not been reported yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingKey {
    pub(crate) key: u64,
    /// How much of its burst the key has used. The heaviest keys are reported first.
    pub(crate) weight: f32,
}

/// One rate limit with `scope: mesh`.
pub(crate) trait SharedLimit: Send + Sync {
    /// Empties the queue of keys to report. Each must then be passed to one of the next three
    /// methods.
    fn drain_pending(&self, now: Instant) -> Vec<PendingKey>;

    /// Returns the key's unreported usage, which now counts as reported.
    fn take_usage(&self, key: u64, now: Instant) -> Option<Usage>;

    /// Queues the key for the next batch.
    fn postpone(&self, key: u64, now: Instant);

    /// Leaves the key's usage unreported until its next request.
    fn skip(&self, key: u64, now: Instant);

    /// Counts the requests that a peer handled `age` ago.
    fn charge(&self, usage: &Usage, age: Duration, now: Instant);

    /// Compares the bucket with the peer's copy. Call it after charging all new usage.
    fn reconcile(&self, usage: &Usage, age: Duration, now: Instant);
}
