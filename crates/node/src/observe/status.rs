//! What a node reports: gossiped metadata, mesh status, metrics and event logs.
//!
//! This module only observes. Other tasks write to their own `watch` channels and never call it.

mod agents;
pub(crate) mod board;
pub(crate) mod events;
pub(crate) mod handle;
pub(crate) mod load;
pub(crate) mod metadata;
pub(crate) mod metrics;
mod process;
pub(crate) mod publish;
mod revision_clock;
mod voters;
