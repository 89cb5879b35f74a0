//! The threads that wait for disks. They start on demand, and end when they are idle.

use std::sync::{Arc, LazyLock};

use rustix::io::Errno;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Mutex, OwnedMutexGuard, Semaphore};

use super::error::FileError;

const THREADS_MAX: usize = 128;
/// A stalled disk takes only this many threads for each root on it. Further requests wait.
const THREADS_PER_ROOT_MAX: usize = 16;

/// It is never dropped, so no shutdown waits for a stalled disk.
static POOL: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = Builder::new_current_thread();
    builder
        .max_blocking_threads(THREADS_MAX)
        .thread_keep_alive(lifecycle::THREAD_KEEP_ALIVE)
        .thread_name("files");
    builder
        .build()
        .expect("a runtime without drivers needs no resources")
});

/// Runs `job` in the background. The caller limits how many there are.
pub(super) fn spawn(job: impl FnOnce() + Send + 'static) {
    POOL.spawn_blocking(job);
}

/// One root's share of the threads.
#[derive(Debug, Clone)]
pub(super) struct Queue {
    threads: Arc<Semaphore>,
    check: Arc<Mutex<()>>,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            threads: Arc::new(Semaphore::new(THREADS_PER_ROOT_MAX)),
            check: Arc::default(),
        }
    }
}

impl Queue {
    /// A job keeps its permit until it ends, even if its request is cancelled.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, FileError> + Send + 'static,
    ) -> Result<T, FileError> {
        let permit = self.threads.clone().acquire_owned().await;
        let running = POOL.spawn_blocking(move || {
            let _permit = permit;
            job()
        });
        running.await.map_err(|_| Errno::IO)?
    }

    /// The permit for the root's one periodic check.
    pub(super) async fn check_permit(&self) -> OwnedMutexGuard<()> {
        self.check.clone().lock_owned().await
    }

    pub(super) fn has_spare_threads(&self) -> bool {
        self.threads.available_permits() >= THREADS_PER_ROOT_MAX / 2
    }

    pub(super) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.threads) > 1
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_stalled_root_delays_no_other() {
        let (stalled, disk) = (Queue::default(), Arc::new(OnceLock::<u8>::new()));
        for _ in 0..2 * THREADS_MAX {
            let disk = disk.clone();
            assert_eq!(stalled.run(move || Ok(*disk.wait())).now_or_never(), None);
        }
        assert_eq!(Queue::default().run(|| Ok(1)).await, Ok(1));
        disk.set(0).unwrap();
        assert_eq!(stalled.run(|| Ok(2)).await, Ok(2));
    }
}
