//! Supervision of named long-running tasks.
//!
//! A task that exits or panics is recorded as a failure. It is never restarted: the node decides
//! what to do.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};

/// A task that exited unexpectedly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFailure {
    /// The task's name.
    pub task: &'static str,
    /// The cause: the panic message, or that the task returned.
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
    /// Records a failure, and exits right after the task does.
    watcher: JoinHandle<()>,
}

impl Tasks {
    /// Spawns `task` on the current runtime. If it exits before [`Tasks::stop`], that is a failure.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        // Boxing keeps Tokio's spawn code from being monomorphized for each task.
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
        self.inner.lock().running.push(Running { work, watcher });
    }

    /// The failures so far, oldest first.
    pub fn failures(&self) -> Vec<TaskFailure> {
        self.inner.lock().failures.borrow().clone()
    }

    /// Subscribes to the list of failures.
    pub fn watch_failures(&self) -> watch::Receiver<Vec<TaskFailure>> {
        self.inner.lock().failures.subscribe()
    }

    /// Waits for the first failure. Never returns if there is none.
    pub async fn first_failure(&self) -> TaskFailure {
        let mut failures = self.watch_failures();
        let found = failures.wait_for(|errors| !errors.is_empty()).await;
        match found.ok().and_then(|errors| errors.first().cloned()) {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }

    /// From now on, a task that exits is not a failure.
    pub fn expect_exits(&self) {
        self.inner.lock().stopping = true;
    }

    /// Aborts every task, without waiting for them to release their resources.
    pub fn stop(&self) {
        self.abort();
    }

    /// Aborts every task and waits until all have been dropped.
    pub async fn stop_and_wait(&self) {
        for watcher in self.abort() {
            // A watcher is cancelled only by runtime shutdown, which drops its task too.
            let _ = watcher.await;
        }
    }

    fn abort(&self) -> Vec<JoinHandle<()>> {
        self.expect_exits();
        let running = std::mem::take(&mut self.inner.lock().running);
        let abort = |task: Running| {
            task.work.abort();
            task.watcher
        };
        running.into_iter().map(abort).collect()
    }

    /// Records a failure. Also used for tasks that were spawned elsewhere.
    pub fn record(&self, failure: TaskFailure) {
        let inner = self.inner.lock();
        if !inner.stopping {
            tracing::error!(
                task = failure.task,
                error = %failure.error,
                "a task exited unexpectedly"
            );
            inner.failures.send_modify(|errors| errors.push(failure));
        }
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

    #[tokio::test]
    async fn a_panic_and_a_return_are_both_failures() {
        let tasks = Tasks::default();
        tasks.spawn("first", async { panic!("out of luck") });
        testkit::eventually("the tasks", || tasks.failures().len() == 1).await;
        tasks.spawn("second", async {});
        testkit::eventually("the tasks", || tasks.failures().len() == 2).await;
        assert_eq!(tasks.failures()[0].error, "it panicked: out of luck");
        assert_eq!(tasks.failures()[1].task, "second");
    }

    #[tokio::test]
    async fn the_first_failure_can_be_awaited_and_persists() {
        let tasks = Tasks::default();
        let (end, signal) = tokio::sync::oneshot::channel::<()>();
        tasks.spawn("healthy", std::future::pending());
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
    async fn stop_and_wait_returns_after_tasks_are_dropped() {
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
    async fn stopping_aborts_tasks_without_a_failure() {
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
