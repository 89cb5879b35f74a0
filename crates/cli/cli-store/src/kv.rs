//! Commands that read and write keys.

pub mod keys;
pub mod transfer;
pub mod watch;
