//! Starts the workers, applies config to them and exports their metrics.

mod listener_plan;
pub(crate) mod listeners;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod server;
