//! Connect back-off: an endpoint that has just failed to connect is skipped while others are
//! available.
//!
//! Each worker tracks this by itself, and reports it to the node for `explain`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// How long an endpoint is skipped after a connect failure.
const BACKOFF: Duration = Duration::from_secs(1);

/// The endpoints of a cluster that are in back-off on any worker, and until when. The lock is taken
/// only for those endpoints.
#[derive(Debug, Default)]
pub(crate) struct ConnectBackoffs(Mutex<BTreeSet<(SocketAddr, Instant)>>);

impl ConnectBackoffs {
    /// The longest back-off remaining for this endpoint on any worker, if there is one.
    pub(crate) fn remaining(&self, address: SocketAddr, now: Instant) -> Option<Duration> {
        let backoffs = self.lock();
        let entries = backoffs.range((address, now)..);
        let (_, until) = entries.take_while(|(other, _)| *other == address).last()?;
        Some(*until - now)
    }

    /// The endpoints that some worker has failed to reach since `start`, and not reached afterwards.
    pub(crate) fn unreached_since(&self, start: Instant) -> BTreeSet<SocketAddr> {
        let backoffs = self.lock();
        let recent = backoffs.iter().filter(|(_, until)| *until > start);
        recent.map(|(address, _)| *address).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<(SocketAddr, Instant)>> {
        self.0.lock()
    }
}

/// One endpoint's back-off state on one worker.
#[derive(Debug)]
pub(crate) struct ConnectBackoff {
    address: SocketAddr,
    /// The end of the back-off, if the last connection attempt failed.
    until: Cell<Option<Instant>>,
    shared: Arc<ConnectBackoffs>,
}

impl ConnectBackoff {
    pub(super) fn new(address: SocketAddr, shared: Arc<ConnectBackoffs>) -> Self {
        Self {
            address,
            until: Cell::new(None),
            shared,
        }
    }

    /// Records whether the endpoint was reached.
    pub(crate) fn record(&self, reached: bool) {
        self.set((!reached).then(|| Instant::now() + BACKOFF));
    }

    /// Renews the back-off, if there is one, so that no request has to test the endpoint.
    pub(super) fn extend(&self) {
        self.record(self.until.get().is_none());
    }

    /// Whether the back-off is in effect at `now`.
    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.until.get().is_some_and(|until| now < until)
    }

    /// Whether another endpoint should be tried first. When the back-off expires, one request is
    /// let through to test the endpoint, and the back-off is renewed for the others.
    pub(super) fn should_skip(&self) -> bool {
        let Some(until) = self.until.get() else {
            return false;
        };
        let now = Instant::now();
        if now >= until {
            self.set(Some(now + BACKOFF));
        }
        now < until
    }

    fn set(&self, until: Option<Instant>) {
        let before = self.until.replace(until);
        if before == until {
            return;
        }
        let mut shared = self.shared.lock();
        if let Some(before) = before {
            shared.remove(&(self.address, before));
        }
        shared.extend(until.map(|until| (self.address, until)));
    }
}

impl Drop for ConnectBackoff {
    fn drop(&mut self) {
        self.set(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_reports_a_backoff_while_any_worker_has_one() {
        let shared = Arc::<ConnectBackoffs>::default();
        let [lower, address, higher] =
            [1, 2, 3].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let [one, other] = [(); 2].map(|()| ConnectBackoff::new(address, shared.clone()));
        let before = Instant::now();
        one.record(false);
        one.record(false);
        other.record(false);
        let is_in_backoff = |address| shared.remaining(address, before).is_some();
        assert_eq!(
            [lower, address, higher].map(is_in_backoff),
            [false, true, false]
        );
        assert_eq!(
            shared.remaining(address, Instant::now() + 2 * BACKOFF),
            None
        );
        assert_eq!(shared.unreached_since(before), BTreeSet::from([address]));
        assert!(
            shared
                .unreached_since(Instant::now() + 2 * BACKOFF)
                .is_empty()
        );
        one.record(true);
        assert!(is_in_backoff(address));
        drop(other);
        assert!(shared.lock().is_empty());
    }
}
