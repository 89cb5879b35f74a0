//! What the store takes from its machine, in a form that a simulation can replace: connections,
//! threads for blocking work, and the wall clock. The monotonic clock is tokio's.
//!
//! Without the feature `simulation`, which no release enables, [`simulated`] is constant `None` and
//! the compiler removes the other branches.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::SystemTime;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::error::{SendError, TrySendError};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::JoinHandle;

/// The future of a [`SimulatedHost`]'s method.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// One end of a simulated connection.
pub trait SimulatedStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

/// A machine in a simulation.
pub trait SimulatedHost: Send + Sync {
    /// Connects to `IP:PORT`.
    fn connect(&self, address: &str) -> BoxFuture<io::Result<Box<dyn SimulatedStream>>>;

    /// Waits for as long as an fsync would take.
    fn wait_for_disk(&self) -> BoxFuture<()>;

    /// The machine's wall clock.
    fn wall_clock(&self) -> SystemTime;
}

#[cfg(feature = "simulation")]
thread_local! {
    static CURRENT: std::cell::RefCell<Option<Arc<dyn SimulatedHost>>> = Default::default();
}

/// Sets the machine that the calling thread's code runs on.
#[cfg(feature = "simulation")]
pub fn simulate(host: Option<Arc<dyn SimulatedHost>>) {
    CURRENT.set(host);
}

/// The simulated machine that the caller runs on, if any.
#[inline]
pub fn simulated() -> Option<Arc<dyn SimulatedHost>> {
    #[cfg(feature = "simulation")]
    return CURRENT.with_borrow(Clone::clone);
    #[cfg(not(feature = "simulation"))]
    None
}

/// Replaces [`SystemTime::now`].
pub fn wall_clock() -> SystemTime {
    simulated().map_or_else(SystemTime::now, |host| host.wall_clock())
}

/// [`wall_clock`] in milliseconds since 1970.
pub fn wall_clock_ms() -> u64 {
    let elapsed = wall_clock().duration_since(SystemTime::UNIX_EPOCH);
    u64::try_from(elapsed.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Replaces [`tokio::task::spawn_blocking`]. In a simulation the work takes no time.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    match simulated() {
        Some(_) => tokio::spawn(async move { work() }),
        None => tokio::task::spawn_blocking(work),
    }
}

/// Like [`spawn_blocking`], for work that a slow disk delays.
pub fn spawn_disk_io<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    match simulated() {
        Some(host) => tokio::spawn(async move {
            host.wait_for_disk().await;
            work()
        }),
        None => tokio::task::spawn_blocking(work),
    }
}

/// A channel that blocking work fills. In a simulation that work cannot wait for the receiver, so the
/// channel takes all of its output.
pub fn blocking_channel<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    mpsc::channel(simulated().map_or(capacity, |_| Semaphore::MAX_PERMITS))
}

/// Sends to a [`blocking_channel`], and blocks while it is full.
///
/// # Errors
/// The receiver is gone.
pub fn blocking_send<T>(sender: &Sender<T>, value: T) -> Result<(), SendError<T>> {
    match sender.try_send(value) {
        Ok(()) => Ok(()),
        Err(TrySendError::Full(value)) => sender.blocking_send(value),
        Err(TrySendError::Closed(value)) => Err(SendError(value)),
    }
}
