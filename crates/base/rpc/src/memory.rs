//! Limits on the memory that a port holds for slow or stalled clients.

pub(crate) mod backlog;
pub(crate) mod budget;
