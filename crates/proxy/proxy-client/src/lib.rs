//! The HTTP client for the proxy's own requests: key sets, authorization checks and trace exports.
//!
//! It calls a URL, with whole bodies in both directions, and follows no redirect. Proxied traffic,
//! and calls to a cluster, use the connection pools of `proxy-server` instead.

mod client;
mod connect;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod guard;
mod https_proxy;
mod message;
mod no_proxy;
mod pool;
mod resolver;
mod socket;
mod tls_stream;
mod trust;

pub use client::{Client, ClientOptions};
pub use guard::Permits;
pub use https_proxy::{HttpsProxy, ProxyUrlError};
pub use message::{Error, Limits, Response, USER_AGENT};
pub use no_proxy::NoProxy;
pub use socket::{OWN_SOCKET_TOS, socket_for};
