//! The HTTP client for the proxy's own requests: key sets, authorization checks and trace exports.
//!
//! It calls a URL, with whole bodies in both directions, and follows no redirect. Proxied traffic,
//! and calls to a cluster, use the connection pools of `proxy-server` instead.

mod client;
mod connect;
mod message;
mod pool;
mod resolver;
mod tls_stream;
mod trust;

pub use client::{Client, ClientOptions};
pub use message::{Error, Limits, Response};
