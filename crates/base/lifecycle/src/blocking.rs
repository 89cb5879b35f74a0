//! Runs long computations without stalling the other tasks on the thread.

use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};

/// How long an idle blocking thread waits for a job before it ends and frees its allocator's pages.
///
/// Idle threads take jobs in turn. With Tokio's default of 10 s, a few periodic jobs would keep all
/// the threads of a burst alive.
pub const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(500);

/// Runs the CPU-bound `work` after moving this thread's other tasks to another thread. Use it for
/// anything that may take 10 ms or more, which would delay heartbeats.
///
/// The handoff wakes a thread, so run short work directly. Unlike Tokio's function of the same
/// name, this also works on a current-thread runtime, where it simply calls `work`.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// The work blocks until another task has run.
    #[test]
    fn other_tasks_keep_running_on_a_single_worker() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let (done, received) = mpsc::channel();
        let working = runtime.spawn(async move {
            tokio::spawn(async move { done.send(7) });
            block_in_place(|| received.recv_timeout(Duration::from_secs(20)))
        });
        assert_eq!(runtime.block_on(working).unwrap(), Ok(7));
    }

    #[tokio::test]
    async fn runs_inline_on_a_current_thread_runtime() {
        assert_eq!(block_in_place(|| 7), 7);
    }

    #[test]
    fn runs_inline_without_a_runtime() {
        assert_eq!(block_in_place(|| 7), 7);
    }
}
