//! A runtime with one thread, for work that must not delay the tasks of another runtime.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

/// A runtime that can be dropped anywhere, including on its own thread.
#[derive(Debug)]
pub struct Executor {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl Executor {
    /// Starts a thread called `name`.
    ///
    /// # Errors
    /// The process is out of threads or file descriptors.
    pub fn start(name: &str) -> io::Result<Self> {
        Self::build(name, || {})
    }

    /// Starts a low-priority thread called `name`.
    ///
    /// # Errors
    /// The process is out of threads or file descriptors.
    pub fn start_low_priority(name: &str) -> io::Result<Self> {
        Self::build(name, crate::lower_thread_priority)
    }

    fn build(name: &str, on_start: fn()) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(name)
            .thread_keep_alive(crate::THREAD_KEEP_ALIVE)
            .on_thread_start(on_start)
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Calls `start` on the current thread, in the executor's context: the tasks and sockets that
    /// it creates belong to the executor.
    pub fn enter<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.handle.enter();
        start()
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::OnceCell;
    use std::sync::{Arc, Barrier, mpsc};
    use std::time::Duration;

    use tokio::task::spawn_blocking;
    use tokio::time::{interval, timeout};

    use super::*;

    #[tokio::test]
    async fn a_blocked_executor_does_not_delay_the_calling_runtime() {
        let executor = Executor::start("test").unwrap();
        let (release, released) = mpsc::channel();
        let block = async move { released.recv_timeout(Duration::from_secs(30)) };
        let blocked = executor.enter(|| tokio::spawn(block));
        tokio::spawn(async move { release.send(7) });
        assert_eq!(blocked.await.unwrap(), Ok(7));
    }

    #[tokio::test]
    async fn periodic_jobs_do_not_keep_the_threads_of_a_burst_alive() {
        const THREADS: usize = 8;
        thread_local!(static HELD: OnceCell<Arc<Barrier>> = const { OnceCell::new() });
        let executor = Executor::start("test").unwrap();
        let burst = Arc::new(Barrier::new(THREADS));
        for _ in 0..THREADS {
            let burst = burst.clone();
            let job = move || HELD.with(|held| held.get_or_init(|| burst).wait());
            executor.enter(|| spawn_blocking(job));
        }
        let mut period = interval(crate::THREAD_KEEP_ALIVE);
        let retired = async {
            while Arc::strong_count(&burst) > THREADS / 2 {
                period.tick().await;
                executor.enter(|| spawn_blocking(|| ())).await.unwrap();
            }
        };
        timeout(Duration::from_secs(30), retired).await.unwrap();
    }
}
