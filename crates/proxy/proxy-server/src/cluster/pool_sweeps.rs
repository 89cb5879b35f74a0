//! Which clusters' connection pools a worker sweeps on a tick, so that idle ones cost nothing.
//!
//! A sweep returns the time at which a connection expires next, and leaves a waker with everything
//! that can end one sooner.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Wake, Waker};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::manager::sweeps::SweepSchedule;

/// The keys of the clusters to sweep on the next tick. Other workers add to it too.
type Requested = Arc<Mutex<BTreeSet<Arc<str>>>>;

/// One worker's pending sweeps.
#[derive(Debug, Default)]
pub(crate) struct PoolSweeps {
    schedule: SweepSchedule,
    requested: Requested,
}

struct SweepWaker {
    key: Arc<str>,
    requested: Requested,
}

impl Wake for SweepWaker {
    fn wake(self: Arc<Self>) {
        self.requested.lock().insert(self.key.clone());
    }
}

impl PoolSweeps {
    /// Makes a cluster due.
    pub(crate) fn request(&self, key: Arc<str>) {
        self.requested.lock().insert(key);
    }

    /// Calls `sweep` for each cluster that is due. It returns when that cluster is due again.
    pub(crate) fn run(
        &mut self,
        now: Instant,
        mut sweep: impl FnMut(&str, &Waker) -> Option<Instant>,
    ) {
        let mut due = std::mem::take(&mut *self.requested.lock());
        due.extend(self.schedule.due(now.into_std()));
        for key in due {
            let waker = Waker::from(Arc::new(SweepWaker {
                key: key.clone(),
                requested: self.requested.clone(),
            }));
            let next = sweep(&key, &waker);
            self.schedule.set(&key, next.map(Instant::into_std));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_the_clusters_that_are_due_or_woken_are_swept() {
        let (mut sweeps, start) = (PoolSweeps::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for key in ["expiring", "woken", "empty"] {
            sweeps.request(key.into());
        }
        let mut wakers = Vec::new();
        sweeps.run(start, |key, waker| {
            wakers.extend((key == "woken").then(|| waker.clone()));
            (key != "empty").then(|| at(10))
        });
        let mut swept_at = |seconds| {
            let mut swept = Vec::new();
            sweeps.run(at(seconds), |key, _| {
                swept.push(key.to_owned());
                None
            });
            swept.join(" ")
        };
        assert_eq!(swept_at(1), "");
        wakers[0].wake_by_ref();
        assert_eq!(swept_at(2), "woken");
        assert_eq!(swept_at(9), "");
        assert_eq!(swept_at(10), "expiring");
        assert_eq!(swept_at(99), "");
    }
}
