//! The PROXY protocol.

pub(crate) mod compiled;
pub(crate) mod spec;
