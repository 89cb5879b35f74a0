//! The data plane: worker threads that proxy HTTP, TCP, TLS and UDP according to a compiled config.
//!
//! [`ProxyServer`] starts the workers and receives config, endpoint health and discovered endpoints
//! from the node. This crate does not parse config or aggregate health, and does not know where
//! either comes from.
//!
//! Each module depends only on those above it in this table:
//!
//! | module | contents |
//! |---|---|
//! | `by_address` | a map keyed by the address of a compiled config object |
//! | `executor` | the choice between threads and, in tests, the caller's runtime |
//! | `net` | sockets, buffered I/O, timers, the PROXY protocol and ClientHello parsers |
//! | `outbound` | local callers, the services' loopback addresses, hosts outside the mesh |
//! | `stats` | counters, response flags and the access logs |
//! | `protocol` | HTTP/1.1, HTTP/2 and gRPC on the wire |
//! | `sample` | the sample of recent traffic |
//! | `cluster` | the cluster manager, connection pools, circuit breakers, outlier detection |
//! | `certificates` | loading and reloading the TLS certificates of listeners and clusters |
//! | [`health_check`] | active health checks |
//! | `files` | finding and reading static files, off the workers |
//! | `filters` | the running instances of the configured filters |
//! | `context` | the per-worker state that connections and requests run against |
//! | `http` | the request pipeline: routing, filters, forwarding, local replies |
//! | `replay` | what a proposed config would do to the sampled traffic |
//! | `downstream` | accepting connections and serving their protocol |
//! | `runtime` | the server handle, the worker loop, listener lifecycle and metrics |

mod by_address;
mod certificates;
mod cluster;
mod context;
mod downstream;
mod executor;
mod files;
mod filters;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod health_check;
mod http;
mod net;
mod outbound;
mod protocol;
mod replay;
mod runtime;
mod sample;
mod stats;

pub use certificates::ClusterError;
pub use certificates::managed::{Challenge, ManagedCertificates};
pub use cluster::{
    AddressClaim, ClaimGuard, ClusterCapacity, ClusterUpdates, InstanceSocket, LocalDialer,
    PortOwner, Reachability, SocketSource, UsedServices, is_own_address,
};
pub use downstream::service_port::health_query::is_instance_usable;
pub use downstream::tcp::forwarded::{ForwardError, ForwardedConnection};
pub use executor::Executor;
pub use files::status::{FileRoots, RootError};
pub use filters::FilterError;
pub use net::bind::BindError;
pub use net::clock::timestamp;
pub use net::reserved::ReservedPorts;
pub use net::tcp_state::detect_tcp_info;
pub use outbound::callers::{Callers, Identified, TcpCallee, WORKLOAD_KEYS_ADDRESS, WorkloadCalls};
pub use outbound::egress::{Egress, EgressError};
pub use outbound::network::CallerNetwork;
pub use outbound::options::ServiceOptions;
pub use proxy_client::OWN_SOCKET_TOS;
pub use proxy_secrets::{PlaintextKeys, PrivateKeys};
pub use runtime::change_checks::{ChangeChecker, ChangedLogins, NodeNetwork};
pub use runtime::listener_plan::ListenerOutcome;
pub use runtime::liveness::{WorkerLiveness, WorkerState};
pub use runtime::metrics::ProxyMetrics;
pub use runtime::options::{ProxyOptions, StartError};
pub use runtime::server::ProxyServer;
pub use runtime::service_listeners::{ServiceListenerError, ServiceListeners};
pub use stats::access_log::output::FailingLog;
pub use stats::instances::{HostedInstance, HostedInstances};
