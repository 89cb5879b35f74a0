//! Config changes, from the command line to the proxies.

pub(crate) mod apply;
pub(crate) mod churn;
