//! Where the proxy's event loops run.

use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;

/// Where the workers, the cluster manager and the writer of the default access log run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Executor {
    /// Each has its own thread.
    Threads,
    /// All are tasks of the caller's `LocalRuntime`, and so follow its clock, which a test can
    /// pause. The workers' panics are not counted.
    Local,
}

/// Calls `poll` on every tick of tokio's clock until the runtime ends. This replaces a thread that
/// blocks until it has input.
pub(crate) fn spawn_polling(mut poll: impl FnMut() + 'static) {
    spawn_local(async move {
        loop {
            poll();
            sleep(Duration::from_millis(1)).await;
        }
    });
}
