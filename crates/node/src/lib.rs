//! One node: store, mesh and proxy, built and wired.
//!
//! Owns what needs more than one plane: forming a mesh, admission, reconciling the proxy with the
//! committed config, shared health, status. The only crate that knows all three planes.

mod api;
mod backup;
mod config;
mod discovery;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod last_known_good;
mod membership;
mod net;
mod options;
mod runtime;
mod secrets;
mod state;
mod status;

pub use net::sockets::default_route_ip;
pub use options::addresses::{AddressFlags, Addresses, PortAddresses, PortFlags};
pub use options::{NodeOptions, OptionsError, SnapshotSchedule, TlsFiles};
pub use runtime::{RunError, run};
pub use secrets::data_keys::{DataKeyError, DataKeyFile};
pub use secrets::seal::{secret_warning, validate_secret};
pub use store_server::{HistoryLimits, Limits, PasswordError, hash_password};
