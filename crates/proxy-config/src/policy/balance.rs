//! Load balancing.

pub(crate) mod compiled;
pub(crate) mod validate;
