//! One node: store, mesh and proxy, built and wired.
//!
//! Owns what needs more than one plane: forming a mesh, admission, reconciling the proxy with the
//! committed config, shared health, status. The only crate that knows all three planes.

mod addresses;
mod admission;
mod answers;
mod certificates;
mod committed;
mod control;
mod data_keys;
mod events;
mod form;
mod formation;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod generation;
mod health;
mod images;
mod known_peers;
mod last_known_good;
mod load;
mod metrics;
mod names;
mod options;
mod parts;
mod process;
mod readiness;
mod reconcile;
mod registrations;
mod rejoin;
mod revision_clock;
mod run;
mod scheduled;
mod secrets;
mod serve;
mod sockets;
mod standing;
mod status;
mod store_state;
mod telling;
mod traffic;

pub use addresses::{AddressFlags, Addresses, PortAddresses, PortFlags};
pub use data_keys::{DataKeyError, DataKeyFile};
pub use options::{NodeOptions, OptionsError, SnapshotSchedule, TlsFiles};
pub use run::{RunError, run};
pub use secrets::{check_secret, doubt_secret};
pub use sockets::default_route_ip;
pub use store_server::{HistoryLimits, Limits, PasswordError, hash_password};
