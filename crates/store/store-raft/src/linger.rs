//! Lets a batch grow while many clients are active.
//!
//! A log entry or a read round costs the members far more than a request in it. If each starts as
//! early as it can, batches shrink until they use all spare CPU. A batch therefore waits briefly
//! for half as many requests as the largest recent one had. The other half keeps the clients busy.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// Nothing waits unless a recent batch was this large, so fewer clients are never delayed.
const PEAK_MIN: usize = 32;
/// How long a batch counts as recent.
const PEAK_LIFETIME: Duration = Duration::from_millis(250);
/// A burst is over after this many consecutive batches of at most [`QUIET_SIZE_MAX`] requests.
/// Otherwise periodic bursts would limit a sequential client to one request per interval.
const QUIET_BATCHES: usize = 4;
const QUIET_SIZE_MAX: usize = 4;

pub(crate) struct Linger {
    interval: Duration,
    deadline: Instant,
    peak: usize,
    peak_at: Instant,
    quiet_batches: usize,
}

impl Linger {
    /// A batch waits until at most `interval` after the previous one started. That adds nothing
    /// after an idle period, or to the wait for a slower disk or link.
    pub(crate) fn new(interval: Duration) -> Self {
        let now = Instant::now();
        Self {
            interval,
            deadline: now,
            peak: 0,
            peak_at: now,
            quiet_batches: 0,
        }
    }

    /// Moves requests from `queue` to `batch` until that is large enough or due.
    pub(crate) async fn fill<T>(&self, batch: &mut Vec<T>, queue: &mut mpsc::Receiver<T>) {
        if self.peak < PEAK_MIN || Instant::now() >= self.deadline {
            return;
        }
        let wanted = self.peak / 2;
        let filled =
            async { while batch.len() < wanted && queue.recv_many(batch, wanted).await > 0 {} };
        let _ = timeout_at(self.deadline, filled).await;
    }

    /// Records that a batch of `size` requests starts.
    pub(crate) fn record(&mut self, size: usize, now: Instant) {
        self.deadline = now + self.interval;
        self.quiet_batches = match size {
            ..=QUIET_SIZE_MAX => self.quiet_batches.saturating_add(1),
            _ => 0,
        };
        let is_over = self.quiet_batches >= QUIET_BATCHES || now >= self.peak_at + PEAK_LIFETIME;
        if size >= self.peak || is_over {
            (self.peak, self.peak_at) = (size, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn waits(linger: &Linger, queued: usize) -> bool {
        let (sender, mut queue) = mpsc::channel(queued);
        (0..queued).for_each(|request| sender.try_send(request).unwrap());
        let mut batch = Vec::new();
        linger.fill(&mut batch, &mut queue).now_or_never().is_none()
    }

    #[tokio::test]
    async fn waits_only_for_half_of_a_large_recent_batch() {
        let (mut linger, now) = (Linger::new(Duration::from_secs(3600)), Instant::now());
        linger.record(PEAK_MIN - 1, now);
        assert!(!waits(&linger, 1));
        linger.record(100, now);
        linger.record(1, now);
        assert!(waits(&linger, 49));
        assert!(!waits(&linger, 50));
        linger.record(1, now + PEAK_LIFETIME);
        assert!(!waits(&linger, 1));
    }

    #[tokio::test]
    async fn a_sequential_client_stops_waiting_soon_after_a_burst() {
        let (mut linger, now) = (Linger::new(Duration::from_secs(3600)), Instant::now());
        for size in [100, 1, 1, 1, 50, 1, 1, 1] {
            linger.record(size, now);
            assert!(waits(&linger, 1));
        }
        linger.record(1, now);
        assert!(!waits(&linger, 1));
    }

    #[tokio::test]
    async fn a_batch_that_stays_small_starts_after_the_interval() {
        let mut linger = Linger::new(Duration::from_millis(5));
        linger.record(100, Instant::now());
        let (sender, mut queue) = mpsc::channel(1);
        sender.try_send(2).unwrap();
        let mut batch = vec![1];
        linger.fill(&mut batch, &mut queue).await;
        batch.extend(queue.try_recv());
        assert_eq!(batch, [1, 2]);
        assert!(!waits(&linger, 1));
    }
}
