//! Endpoints that are found by name: what DNS says, asked again as long as somebody wants to know, and
//! kept while it fails.
//!
//! The only crate that names hickory. Owns when a name is asked and which answers count. Never runs on a
//! proxy worker, and never knows what the endpoints are used for.

mod client;
mod discovery;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod message;
mod name_state;
mod resolver;
mod settings;

pub use discovery::{DnsDiscovery, NameStatus, SavedName};
pub use name_state::RefreshTimings;
pub use resolver::{ResolvedEndpoint, Resolver};
