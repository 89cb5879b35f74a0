//! Retries and hedging.

pub(crate) mod compile;
pub(crate) mod compiled;
pub(crate) mod explain;
pub(crate) mod spec;
pub(crate) mod validate;
