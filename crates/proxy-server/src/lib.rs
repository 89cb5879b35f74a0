//! The data plane: worker threads that proxy HTTP, TCP and TLS by the compiled config.
//!
//! Owns sockets, pools and everything on the path of a request. Never parses config, never judges
//! health, never knows where either comes from.

mod certificates;
mod cluster;
mod context;
mod downstream;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod health_check;
mod http;
mod net;
mod protocol;
mod runtime;
mod stats;

pub use crate::health_check as probe;

pub use certificates::ClusterError;
pub use certificates::private_keys::{PlaintextKeys, PrivateKeys};
pub use cluster::ClusterUpdates;
pub use net::bind::BindError;
pub use net::clock::timestamp;
pub use runtime::metrics::ProxyMetrics;
pub use runtime::options::{ProxyOptions, StartError};
pub use runtime::server::{ListenerOutcome, ProxyServer};
