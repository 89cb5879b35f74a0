//! The tasks that record events for `skein events`.
//!
//! Elections and peers are recorded where they are logged, in `status::events`.

pub mod certificates;
pub mod config;
pub mod endpoints;
pub mod key_history;
