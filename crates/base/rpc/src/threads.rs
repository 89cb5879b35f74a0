//! The threads for TLS handshakes and for the connections of agents.
//!
//! A handshake takes about a millisecond of CPU, and a config change wakes every agent's connection.
//! On the ports' own runtime, thousands of agents would delay Raft's heartbeats and cause an election.

use std::sync::LazyLock;

use lifecycle::Executor;
use tokio::task::JoinSet;

/// Starts on first use. If that fails, its work stays on the caller's runtime.
type Thread = LazyLock<Option<Executor>>;

pub(crate) static HANDSHAKES: Thread = LazyLock::new(|| Executor::start("handshakes").ok());
pub(crate) static AGENTS: Thread = LazyLock::new(|| Executor::start("agents").ok());

/// Runs `work` on `thread`, or in place without one. Dropping the future cancels it. Returns `None`
/// if it panicked on that thread.
pub(crate) async fn run<T: Send + 'static>(
    thread: Option<&'static Thread>,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let Some(executor) = thread.and_then(|it| it.as_ref()) else {
        return Some(work.await);
    };
    let mut task = JoinSet::new();
    executor.enter(|| task.spawn(work));
    task.join_next().await?.ok()
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn work_moves_only_if_a_thread_is_given() {
        let thread_id = || async { thread::current().id() };
        let own = thread::current().id();
        assert_eq!(run(None, thread_id()).await, Some(own));
        assert_ne!(run(Some(&HANDSHAKES), thread_id()).await.unwrap(), own);
    }

    #[tokio::test]
    async fn dropping_the_future_cancels_the_work() {
        let (start, started) = oneshot::channel();
        let (held, released) = oneshot::channel::<()>();
        let work = async move {
            let _held = held;
            start.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            _ = run(Some(&HANDSHAKES), work) => unreachable!(),
            _ = started => {}
        }
        assert!(released.await.is_err());
    }
}
