//! Request mirroring.

pub(crate) mod compiled;
pub(crate) mod spec;
