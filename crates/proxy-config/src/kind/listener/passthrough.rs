//! TLS passthrough.

pub(crate) mod compile;
pub(crate) mod compiled;
pub(crate) mod spec;
