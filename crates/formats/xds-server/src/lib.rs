//! The xDS server: Envoy's aggregated discovery service (ADS), state-of-the-world and delta.
//!
//! The node implements [`Source`], which admits a client and publishes the [`Snapshot`]s that it
//! may see. `session` decides what to send and when, without I/O or a clock; `stream` connects a
//! session to a gRPC call.

mod clients;
mod discovery;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod message;
mod metrics;
mod server;
mod session;
mod snapshot;
mod source;
mod stream;
mod wire;

pub use clients::ClientStatus;
pub use message::{Nack, Protocol};
pub use server::Server;
pub use snapshot::{ListenerFallback, Snapshot};
pub use source::{Admission, ClientInfo, ClientKind, EarlierClusters, Source};
