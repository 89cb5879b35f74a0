//! Runs a node's slow password checks off the worker threads, within limits.
//!
//! Any client can cause a check, which takes tens of milliseconds. So checks use at most a quarter
//! of the cores, and clients take turns: each address belongs to one lane, and a lane runs one
//! check at a time. A client that floods its lane delays the other lanes by one check.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

const LANES: usize = 64;
/// The maximum number of requests in one lane.
const LANE_REQUESTS_MAX: usize = 1024;
/// How long a request may wait for its check to start.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The limits that all `basic_auth` filters of a node share.
#[derive(Debug)]
pub struct PasswordChecks {
    lanes: Box<[Lane]>,
    threads: Arc<Semaphore>,
    hasher: RandomState,
}

#[derive(Debug)]
struct Lane {
    requests: Semaphore,
    running: Arc<Semaphore>,
}

/// The lane is full, or the wait timed out.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Overloaded;

impl Default for PasswordChecks {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self::new((cores / 4).max(1), LANE_REQUESTS_MAX)
    }
}

impl PasswordChecks {
    pub(crate) fn new(threads: usize, lane_requests_max: usize) -> Self {
        let lane = |_| Lane {
            requests: Semaphore::new(lane_requests_max),
            running: Arc::new(Semaphore::new(1)),
        };
        Self {
            lanes: (0..LANES).map(lane).collect(),
            threads: Arc::new(Semaphore::new(threads)),
            hasher: RandomState::new(),
        }
    }

    /// Runs `check` on a blocking thread, unless `is_cached` holds by the time the requests before
    /// this one have finished: a client often sends many at once with the same password.
    pub(crate) async fn run(
        &self,
        client: IpAddr,
        is_cached: impl FnOnce() -> bool,
        check: impl FnOnce() -> bool + Send + 'static,
    ) -> Result<bool, Overloaded> {
        let lane = &self.lanes[self.lane_of(client)];
        let _queued = lane.requests.try_acquire().map_err(|_| Overloaded)?;
        let deadline = Instant::now() + WAIT_MAX;
        let acquire = async |semaphore: &Arc<Semaphore>| {
            let permit = timeout_at(deadline, semaphore.clone().acquire_owned()).await;
            permit.ok().and_then(Result::ok).ok_or(Overloaded)
        };
        let running = acquire(&lane.running).await?;
        if is_cached() {
            return Ok(true);
        }
        let thread = acquire(&self.threads).await?;
        let checking = tokio::task::spawn_blocking(move || {
            // The check cannot be cancelled, so it keeps the permits if its client disconnects.
            let _permits = (running, thread);
            check()
        });
        checking.await.map_err(|_| Overloaded)
    }

    fn lane_of(&self, client: IpAddr) -> usize {
        let network = match client {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            // One host usually has a whole /64.
            IpAddr::V6(address) => address.to_bits() >> 64,
        };
        self.hasher.hash_one(network) as usize % LANES
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::mpsc;

    use parking_lot::Mutex;
    use tokio::sync::oneshot;
    use tokio::task::{JoinHandle, yield_now};

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    fn spawn(
        checks: &Arc<PasswordChecks>,
        client: IpAddr,
        check: impl FnOnce() -> bool + Send + 'static,
    ) -> JoinHandle<Result<bool, Overloaded>> {
        let checks = checks.clone();
        tokio::spawn(async move { checks.run(client, || false, check).await })
    }

    /// Starts a check that runs until the sender is dropped.
    async fn occupy(
        checks: &Arc<PasswordChecks>,
    ) -> (mpsc::SyncSender<()>, JoinHandle<Result<bool, Overloaded>>) {
        let (release, released) = mpsc::sync_channel(0);
        let (start, started) = oneshot::channel();
        let task = spawn(checks, CLIENT, move || {
            start.send(()).is_ok() && released.recv().is_ok()
        });
        started.await.unwrap();
        (release, task)
    }

    #[tokio::test]
    async fn a_flood_fills_only_its_own_lane_and_delays_others_by_one_check() {
        let checks = Arc::new(PasswordChecks::new(1, 4));
        let mut addresses = (2..=255).map(|last| IpAddr::from([192, 0, 2, last]));
        let other = addresses
            .find(|it| checks.lane_of(*it) != checks.lane_of(CLIENT))
            .unwrap();
        let (release, _) = occupy(&checks).await;
        let order = Arc::new(Mutex::new(Vec::new()));
        let tasks = [CLIENT, CLIENT, CLIENT, other].map(|client| {
            let order = order.clone();
            spawn(&checks, client, move || {
                order.lock().push(client);
                true
            })
        });
        assert_eq!(
            spawn(&checks, CLIENT, || true).await.unwrap(),
            Err(Overloaded)
        );
        drop(release);
        for task in tasks {
            assert_eq!(task.await.unwrap(), Ok(true));
        }
        assert_eq!(*order.lock(), [other, CLIENT, CLIENT, CLIENT]);
    }

    #[tokio::test]
    async fn a_disconnect_does_not_free_the_thread_of_a_running_check() {
        let checks = Arc::new(PasswordChecks::new(1, 4));
        let (release, task) = occupy(&checks).await;
        task.abort();
        assert!(task.await.unwrap_err().is_cancelled());
        yield_now().await;
        assert_eq!(checks.threads.available_permits(), 0);
        drop(release);
        assert_eq!(checks.run(CLIENT, || false, || true).await, Ok(true));
    }

    #[tokio::test]
    async fn a_cached_password_is_not_checked_again() {
        let checks = PasswordChecks::new(1, 4);
        assert_eq!(checks.run(CLIENT, || true, || false).await, Ok(true));
    }
}
