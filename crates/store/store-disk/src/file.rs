//! File system helpers: crash-safe changes, disk space and partially written files.

pub(crate) mod durable;
pub(crate) mod partial;
pub(crate) mod space;
