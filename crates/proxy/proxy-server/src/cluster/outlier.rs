//! Outlier detection.

pub(crate) mod counters;
pub(crate) mod detector;
pub(crate) mod ejections;
