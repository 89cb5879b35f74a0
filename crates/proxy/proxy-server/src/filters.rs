//! The running instances of the configured filters: one for the node, and one on each worker.
//!
//! An instance outlives a config change that leaves its settings as they are. After any other, it
//! lives as long as a request or a draining listener still uses the old config.

mod failed;
mod node;
mod worker;

pub use node::FilterError;
pub(crate) use node::{FilterChanges, NodeFilter, NodeFilters};
pub(crate) use worker::{WorkerFilter, WorkerFilters};
