//! Runs blocking work off the runtimes' threads.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

/// The cause to report when [`run_detached`] times out.
pub const UNRESPONSIVE: &str = "the file system does not respond";

/// Runs `work` on Tokio's blocking pool. A panic propagates to the caller.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    join(tokio::task::spawn_blocking(work)).await
}

/// Like [`run`], for work that may never return, as on a network mount. No shutdown waits for it,
/// so it must not hold the store or the data directory.
///
/// `subject` names the activity and the path, which must come from the node's options. Calls with
/// the same subject run one at a time, even if their callers time out, are aborted or restart, so a
/// hung mount blocks one thread for each subject.
pub async fn run_detached<T: Send + 'static>(
    subject: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    static QUEUES: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>> =
        Mutex::new(BTreeMap::new());
    static POOL: LazyLock<Runtime> = LazyLock::new(|| {
        let pool = Builder::new_current_thread()
            .thread_name("paths")
            .thread_keep_alive(lifecycle::THREAD_KEEP_ALIVE)
            .build();
        pool.expect("a runtime without drivers needs no resources")
    });
    let queue = Arc::clone(QUEUES.lock().entry(subject.to_owned()).or_default());
    let permit = queue.lock_owned().await;
    let task = POOL.spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    join(task).await
}

async fn join<T>(task: JoinHandle<T>) -> T {
    match task.await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and will drop the caller too.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_hung_subject_blocks_one_thread_and_no_shutdown() {
        let (mount, calls) = (
            Arc::new(OnceLock::<()>::new()),
            Arc::new(AtomicUsize::new(0)),
        );
        let runtime = || Builder::new_current_thread().build().unwrap();
        for _ in 0..10 {
            let (mount, calls) = (Arc::clone(&mount), Arc::clone(&calls));
            let work = move || {
                calls.fetch_add(1, Ordering::Relaxed);
                mount.wait();
            };
            // Dropping a runtime waits for its own blocking pool.
            runtime().block_on(async {
                assert_eq!(run_detached("hung", work).now_or_never(), None);
                assert_eq!(run_detached("other", || 1).await, 1);
            });
        }
        mount.set(()).unwrap();
        let count = run_detached("hung", move || calls.load(Ordering::Relaxed));
        assert_eq!(runtime().block_on(count), 1);
    }
}
