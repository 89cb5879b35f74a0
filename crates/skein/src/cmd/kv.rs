//! Commands that read and write keys.

pub(crate) mod keys;
pub(crate) mod transfer;
pub(crate) mod watch;
