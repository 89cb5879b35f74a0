//! What a node reports: gossiped metadata, mesh status, metrics and event logs.

pub(crate) mod board;
pub(crate) mod events;
pub(crate) mod load;
pub(crate) mod metrics;
pub(crate) mod process;
pub(crate) mod publish;
pub(crate) mod revision_clock;
