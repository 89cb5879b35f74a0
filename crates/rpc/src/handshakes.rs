//! The thread that makes the TLS handshakes of all ports.
//!
//! A handshake takes about a millisecond of CPU. On the ports' own runtime, thousands of agents
//! that connect at once would delay Raft's heartbeats and cause an election.

use std::sync::LazyLock;

use lifecycle::Executor;
use tokio::task::JoinSet;

/// Started for the first handshake. If that fails, handshakes stay on the caller's runtime.
static EXECUTOR: LazyLock<Option<Executor>> = LazyLock::new(|| Executor::start("handshakes").ok());

/// Runs `work` on the handshake thread if the port has TLS, and otherwise in place. Dropping the
/// future cancels it. Returns `None` if it panicked on that thread.
pub(crate) async fn run<T: Send + 'static>(
    has_tls: bool,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let Some(executor) = has_tls.then(|| EXECUTOR.as_ref()).flatten() else {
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
    async fn only_a_port_with_tls_uses_the_thread() {
        let thread_id = || async { thread::current().id() };
        let own = thread::current().id();
        assert_eq!(run(false, thread_id()).await, Some(own));
        assert_ne!(run(true, thread_id()).await.unwrap(), own);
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
            _ = run(true, work) => unreachable!(),
            _ = started => {}
        }
        assert!(released.await.is_err());
    }
}
