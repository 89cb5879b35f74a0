//! Support for the tests of every crate: waiting for a condition, sharing the machine, a CA,
//! replaying fuzz seeds, and generating parts of the manual.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "test support fails by panicking"
)]

mod ca;
pub mod clock;
mod generated;
pub mod machine;
mod message;
mod scratch;
mod seeds;
mod skip;
mod wait;

pub use ca::{Ca, Issued, expire};
pub use generated::GeneratedPage;
pub use scratch::scratch_dir;
pub use seeds::replay_seeds;
pub use skip::{cannot_run, report_skipped, skip};
pub use wait::{Wait, eventually, until};
