//! Long-running tasks with names, whose death is noticed.
//!
//! Owns the join handles. Never restarts a task: what a fault means is decided by the node.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::watch;

use tokio::task::{AbortHandle, JoinHandle};

/// A task that ended although it should have run on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFailure {
    /// The task's name.
    pub task: &'static str,
    /// What it said: a panic message, or that it returned.
    pub error: String,
}

/// A set of named tasks that should run until [`Tasks::stop`].
#[derive(Debug, Clone, Default)]
pub struct Tasks {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Default)]
struct Inner {
    running: Vec<Running>,
    failures: watch::Sender<Vec<TaskFailure>>,
    stopping: bool,
}

#[derive(Debug)]
struct Running {
    work: AbortHandle,
    /// Ends right after the work.
    watcher: JoinHandle<()>,
}

impl Tasks {
    /// Runs `task` under `name` on the current runtime. Its end before [`Tasks::stop`] is a fault.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        // The runtime's own part is then compiled once, and not for each task.
        self.spawn_boxed(name, Box::pin(task));
    }

    fn spawn_boxed(&self, name: &'static str, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let tasks = self.clone();
        let joined = tokio::spawn(task);
        let work = joined.abort_handle();
        let watcher = tokio::spawn(async move {
            let error = match joined.await {
                Ok(()) => "it returned".to_owned(),
                Err(join_error) if join_error.is_panic() => {
                    panic_message(join_error.into_panic().as_ref())
                }
                Err(_) => return,
            };
            tasks.record(TaskFailure { task: name, error });
        });
        self.lock().running.push(Running { work, watcher });
    }

    /// The faults so far, oldest first.
    pub fn failures(&self) -> Vec<TaskFailure> {
        self.lock().failures.borrow().clone()
    }

    /// The faults, whenever there is one more.
    pub fn watch_failures(&self) -> watch::Receiver<Vec<TaskFailure>> {
        self.lock().failures.subscribe()
    }

    /// Waits for the first fault; for ever if there is none until [`Tasks::stop`].
    pub async fn first_failure(&self) -> TaskFailure {
        let mut failures = self.watch_failures();
        let found = failures.wait_for(|errors| !errors.is_empty()).await;
        match found.ok().and_then(|errors| errors.first().cloned()) {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }

    /// From now on the end of a task is no fault.
    pub fn expect_exits(&self) {
        self.lock().stopping = true;
    }

    /// Ends every task; does not wait for the moment at which each lets go of what it holds.
    pub fn stop(&self) {
        self.abort();
    }

    /// Ends every task, and waits until all are gone.
    pub async fn stop_and_wait(&self) {
        for watcher in self.abort() {
            // Only a runtime that ends cancels a watcher, and then the work is gone as well.
            let _ = watcher.await;
        }
    }

    fn abort(&self) -> Vec<JoinHandle<()>> {
        self.expect_exits();
        let running = std::mem::take(&mut self.lock().running);
        let abort = |task: Running| {
            task.work.abort();
            task.watcher
        };
        running.into_iter().map(abort).collect()
    }

    /// Takes note that a task ended which somebody else ran, as for those of this set.
    pub fn record(&self, failure: TaskFailure) {
        let inner = self.lock();
        if !inner.stopping {
            tracing::error!(task = failure.task, fault = %failure.error, "a task of this node ended");
            inner.failures.send_modify(|errors| errors.push(failure));
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned());
    text.map_or_else(
        || "it panicked".to_owned(),
        |text| format!("it panicked: {text}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    async fn until(condition: impl Fn() -> bool) {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(5);
        while !condition() {
            assert!(tokio::time::Instant::now() < deadline, "waited 5 s in vain");
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_panic_and_a_return_are_both_faults() {
        let tasks = Tasks::default();
        tasks.spawn("first", async { panic!("out of luck") });
        until(|| tasks.failures().len() == 1).await;
        tasks.spawn("second", async {});
        until(|| tasks.failures().len() == 2).await;
        assert_eq!(tasks.failures()[0].error, "it panicked: out of luck");
        assert_eq!(tasks.failures()[1].task, "second");
    }

    #[tokio::test]
    async fn the_first_fault_is_waited_for_and_stays() {
        let tasks = Tasks::default();
        let (end, signal) = tokio::sync::oneshot::channel::<()>();
        tasks.spawn("sound", std::future::pending());
        tasks.spawn("doomed", async {
            let _ = signal.await;
            panic!("out of {}", "luck");
        });
        let waiting = tokio::spawn({
            let tasks = tasks.clone();
            async move { tasks.first_failure().await }
        });
        end.send(()).unwrap();
        let failure = waiting.await.unwrap();
        assert_eq!(failure.task, "doomed");
        assert_eq!(failure.error, "it panicked: out of luck");
        tasks.stop_and_wait().await;
        assert_eq!(tasks.first_failure().await, failure);
    }

    #[tokio::test]
    async fn who_stops_may_wait_until_all_is_let_go() {
        let tasks = Tasks::default();
        let held = Arc::new(());
        let holding = Arc::clone(&held);
        tasks.spawn("held", async move {
            let _holding = holding;
            std::future::pending::<()>().await;
        });
        tasks.stop_and_wait().await;
        assert_eq!(Arc::strong_count(&held), 1);
        assert_eq!(tasks.failures(), []);
    }

    #[tokio::test]
    async fn stopping_ends_the_work_without_a_fault() {
        let tasks = Tasks::default();
        let (alive, ended) = tokio::sync::oneshot::channel::<()>();
        tasks.spawn("held", async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        });
        tasks.stop();
        assert!(ended.await.is_err(), "the sender is dropped with the task");
        assert_eq!(tasks.failures(), []);
    }
}
