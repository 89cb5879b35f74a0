//! DNS discovery: resolves names to endpoints, refreshes them while they are in use, and keeps the
//! last good result while DNS fails. Also the [`server`] for the names of services, and the
//! [`txt`] records of ACME challenges.
//!
//! This is the only crate that uses hickory. It never runs on a proxy worker.

mod client;
mod discovery;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod hosts;
mod message;
mod name_state;
mod resolver;
pub mod server;
mod settings;
pub mod txt;

pub use discovery::{DnsDiscovery, Doubts, NameStatus, SavedName};
pub use name_state::RefreshTimings;
pub use resolver::{ResolvedEndpoint, Resolver};
