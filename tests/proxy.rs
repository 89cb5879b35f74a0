//! Traffic through the proxy: routing, health checks, discovery and overload.

pub(crate) mod dns;
pub(crate) mod health_check;
pub(crate) mod overload;
pub(crate) mod pacing;
pub(crate) mod registration;
pub(crate) mod routing;
