//! Commands that read and write keys.

pub(crate) mod keys;
pub(crate) mod watch;
