//! How a process runs and begins to end: signals, a shutdown that everybody can await, supervised tasks,
//! long computations beside and behind them.
//!
//! Owns nothing of the product's meaning. Never decides what to drain or in which order.

mod blocking;
mod executor;
mod priority;
mod shutdown;
pub mod supervisor;
mod tasks;

pub use blocking::block_in_place;
pub use executor::Executor;
pub use priority::{lower_thread_priority, run_low_priority};
pub use shutdown::{Shutdown, ShutdownTrigger, ignore_reload_signals, terminate_signal};
pub use tasks::{TaskFailure, Tasks};
