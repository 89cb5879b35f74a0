//! The features that resources configure, one module per feature.

pub(crate) mod balance;
pub(crate) mod connections;
pub(crate) mod hash;
pub(crate) mod headers;
pub(crate) mod health_check;
pub(crate) mod outlier;
pub(crate) mod proxy_protocol;
pub(crate) mod retry;
pub(crate) mod rewrite;
pub(crate) mod subset;
pub(crate) mod tls;
pub(crate) mod upgrade;
pub(crate) mod upstream_http;
