//! Upstream clusters: endpoint sets, load balancing, connection pools and outlier detection.
//!
//! The cluster manager ([`manager`]) runs on its own thread. It combines config, health checks,
//! discovered endpoints and outlier ejections into each cluster's [`endpoint_set`]. Each worker has
//! its own [`Upstream`] for a cluster, which picks endpoints and takes connections from their
//! [`pool`]s. The circuit breakers are node-wide, in [`shared`], and so is [`reachability`].

mod absence;
mod attempts;
pub(crate) mod causes;
mod connect_backoff;
mod contact;
mod dialer;
mod endpoint_set;
mod instance_wait;
pub(crate) mod manager;
mod outlier;
mod pool;
mod pool_sweeps;
mod probe_timeouts;
mod reachability;
mod session_closer;
mod shared;
mod upstream;
mod used_services;

pub(crate) use absence::Undelivered;
pub(crate) use attempts::Trouble;
pub(crate) use contact::{Contact, SILENCE_TIMEOUT};
pub(crate) use dialer::Dialer;
pub use dialer::claims::{AddressClaim, PortOwner};
pub use dialer::socket::{InstanceSocket, SocketSource, is_own_address};
pub use dialer::{ClaimGuard, LocalDialer};
pub(crate) use endpoint_set::EndpointSet;
pub(crate) use instance_wait::{InstanceWait, Pause};
pub use manager::ClusterUpdates;
pub(crate) use manager::{ClusterManager, SharedClusters};
pub(crate) use outlier::counters::AttemptOutcome;
pub(crate) use outlier::ejections::Ejections;
pub(crate) use pool::client_session::ClientSession;
pub(crate) use pool::http2::StreamSlot;
pub(crate) use pool::service_link::{CallerIdentity, limit_outage};
pub(crate) use pool::{Connection, ConnectionScope, Endpoint};
pub(crate) use pool_sweeps::PoolSweeps;
pub(crate) use reachability::DIAL_TIMEOUT;
pub use reachability::Reachability;
pub use shared::ClusterCapacity;
pub(crate) use shared::{ClusterShared, Permit};
pub(crate) use upstream::Upstream;
pub(crate) use upstream::abandon::abandon_when;
pub(crate) use upstream::connect::{Reuse, connect, server_name};
pub(crate) use upstream::connect_error::{ConnectDeadline, ConnectError};
pub(crate) use upstream::http2::{Negotiated, acquire_stream};
pub(crate) use upstream::monitor::ConnectionMonitor;
pub(crate) use upstream::pick::abandoned::HangWatch;
pub(crate) use upstream::service::REDELIVERIES_MAX;
pub(crate) use upstream::udp::{UpstreamSocket, open_udp};
pub(crate) use upstream::unresponsive::note_probe_timeouts;
pub use used_services::UsedServices;
