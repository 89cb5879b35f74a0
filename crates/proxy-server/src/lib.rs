//! The data plane: worker threads that proxy HTTP, TCP and TLS by the compiled config.
//!
//! Owns sockets, pools and everything on the path of a request. Never parses config, never judges
//! health, never knows where either comes from.

mod accept;
mod access_log;
mod bind;
mod certificates;
mod client_hello;
mod clock;
mod counters;
mod deadline;
mod flags;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod http;
mod http1;
mod http2;
mod keepalive;
mod listener;
mod metrics;
mod options;
mod passthrough;
mod private_keys;
pub mod probe;
mod proxy_protocol;
mod refusal;
mod resting;
mod server;
mod tcp;
mod terms;
mod udp;
mod upkeep;
mod upstream;
mod wire;
mod worker;

pub use bind::BindError;
pub use certificates::ClusterError;
pub use clock::timestamp;
pub use metrics::ProxyMetrics;
pub use options::{ProxyOptions, StartError};
pub use private_keys::{PrivateKeys, Unsealed};
pub use server::{ListenerOutcome, ProxyServer};
pub use upkeep::Moves;
