//! What a node reports: gossiped metadata, mesh status, metrics and event logs.
//!
//! This module only observes. Other tasks write to their own `watch` channels and never call it.

mod agents;
pub mod board;
pub mod events;
pub mod handle;
pub mod load;
pub mod metadata;
pub mod metrics;
pub mod problems;
mod process;
pub mod publish;
pub(crate) mod revision_clock;
pub mod symptoms;
mod voters;

pub use self::process::memory_limit;
pub(crate) use self::process::resident_memory;
