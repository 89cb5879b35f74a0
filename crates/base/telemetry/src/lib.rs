//! Logging, metrics exposition formats and the build version.
//!
//! Logs always go to stderr, so that stdout carries only data. Each crate registers its own
//! metrics.

mod colour;
mod exposition;
mod journal;
mod log_fields;
mod log_queue;
mod logging;

pub use colour::{has_colour, is_dumb_terminal};
pub use exposition::Exposition;
pub use journal::error_prefix;
pub use logging::{
    LogFormat, LoggingError, dropped_log_lines, flush_log, init_logging, init_logging_at,
};
pub use prometheus_client::registry::Registry;

/// Skein's version, as shown by `skein --version`, gossip and the store's status.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
