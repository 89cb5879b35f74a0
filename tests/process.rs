//! The node process: startup, shutdown, addresses, crashes and status.

pub(crate) mod addresses;
pub(crate) mod daemon;
pub(crate) mod failures;
pub(crate) mod startup;
pub(crate) mod status;
