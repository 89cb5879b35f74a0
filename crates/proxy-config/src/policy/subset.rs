//! Subset load balancing.

pub(crate) mod compile;
pub(crate) mod compiled;
pub(crate) mod spec;
pub(crate) mod validate;
