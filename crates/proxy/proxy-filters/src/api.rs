//! The interface between filters and the proxy.

pub(crate) mod body;
pub(crate) mod factory;
pub(crate) mod filter;
pub(crate) mod log;
pub(crate) mod metrics;
pub(crate) mod provider;
pub(crate) mod reply;
pub(crate) mod request;
