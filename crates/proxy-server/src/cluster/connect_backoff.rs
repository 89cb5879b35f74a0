//! Endpoints that could not be reached a moment ago, and are passed by where there are others.
//!
//! Owns for how long that is so. Each worker finds it out for itself, and tells the node for explanations. Never
//! chooses an endpoint.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// An endpoint that could not be reached is passed by for so long.
const BACKOFF: Duration = Duration::from_secs(1);

/// Which endpoints of a cluster the workers of a node pass by, and until when. The lock is taken for those alone.
#[derive(Debug, Default)]
pub(crate) struct ConnectBackoffs(Mutex<BTreeSet<(SocketAddr, Instant)>>);

impl ConnectBackoffs {
    /// For how long after `now` some worker still passes this one by, if one does.
    pub(crate) fn remaining(&self, address: SocketAddr, now: Instant) -> Option<Duration> {
        let all = self.lock();
        let entries = all.range((address, now)..);
        let (_, until) = entries.take_while(|(other, _)| *other == address).last()?;
        Some(*until - now)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<(SocketAddr, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a worker can reach an endpoint.
#[derive(Debug)]
pub(crate) struct ConnectBackoff {
    address: SocketAddr,
    /// Until when it is passed by, if it could not be reached the last time.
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

    /// Takes in whether it could be reached.
    pub(crate) fn record(&self, reached: bool) {
        self.set((!reached).then(|| Instant::now() + BACKOFF));
    }

    /// Whether it could not be reached a moment before `now`.
    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.until.get().is_some_and(|until| now < until)
    }

    /// Whether another one is to be tried before it. When that time is over one request finds out whether it can be
    /// reached again, and the others wait for what comes of that.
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
    fn the_node_knows_for_as_long_as_any_worker_passes_by() {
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
        one.record(true);
        assert!(is_in_backoff(address));
        drop(other);
        assert!(shared.lock().is_empty());
    }
}
