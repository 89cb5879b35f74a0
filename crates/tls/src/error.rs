//! TLS connection errors: their kinds, advice on common misconfigurations, and log rate limits.

pub(crate) mod advice;
pub(crate) mod connection;
pub(crate) mod warning_limit;
