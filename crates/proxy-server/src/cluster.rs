//! Upstream clusters: endpoint sets, load balancing, connection pools and outlier detection.

mod connect_backoff;
mod endpoint_set;
pub(crate) mod manager;
mod outlier;
mod pool;
mod shared;
mod upstream;

pub use manager::ClusterUpdates;
pub(crate) use manager::{ClusterManager, SharedClusters, UpdateLog};
pub(crate) use outlier::counters::AttemptOutcome;
pub(crate) use outlier::ejections::Ejections;
pub(crate) use pool::client_session::ClientSession;
pub(crate) use pool::{Connection, Endpoint};
pub(crate) use shared::{ClusterShared, Permit};
pub(crate) use upstream::Upstream;
pub(crate) use upstream::connect::{
    ConnectDeadline, ConnectError, ConnectionScope, Reuse, connect, server_name,
};
#[cfg(any(test, fuzzing))]
pub(crate) use upstream::http2::builder as http2_client;
pub(crate) use upstream::http2::{Negotiated, StreamSlot, acquire_stream};
pub(crate) use upstream::udp::{UpstreamSocket, open_udp};
