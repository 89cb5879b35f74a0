//! Process lifecycle: signals, shutdown, supervised tasks, back-off, and running work off the hot path.
//!
//! This crate knows nothing about Skein itself. The node decides what to drain, and in which order.

mod backoff;
mod blocking;
mod descriptors;
mod executor;
mod priority;
mod shutdown;
#[cfg(all(target_os = "linux", feature = "supervisor"))]
pub mod supervisor;
mod tasks;

pub use backoff::Backoff;
pub use blocking::{THREAD_KEEP_ALIVE, block_in_place};
pub use descriptors::{is_exhausted, leave_descriptors};
pub use executor::Executor;
pub use priority::{lower_thread_priority, run_low_priority};
pub use shutdown::{
    Shutdown, ShutdownTrigger, TerminateSignals, ignore_reload_signals, terminate_signal,
};
pub use tasks::{TaskFailure, Tasks};
