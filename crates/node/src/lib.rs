//! A Skein node: the only crate that connects the store, gossip and the proxy.
//!
//! Each module uses only those above it:
//!
//! | module | responsibility |
//! |---|---|
//! | `audit` | The audit log |
//! | `base` | Options, sockets, shared state and the files for booting without the store |
//! | `trust` | Secrets, the node's own replicated records, and the built-in CA |
//! | `mesh` | Membership, endpoint discovery, rate limit shares, reports and scheduled snapshots |
//! | `config` | Admission, history, staging and activation of the config |
//! | `acme` | Obtaining, renewing and serving managed certificates |
//! | `tickets` | The shared keys of TLS session tickets |
//! | `services` | Instances, certificates and names of services |
//! | `oidc` | Storing the sessions of `oidc` filters |
//! | `cells` | Assigning agents to gossip cells, and the relay between those |
//! | `agent` | The feed from servers to agents, at both ends |
//! | `xds` | Serving the config to Envoys and gRPC clients |
//! | `observe` | Status, metrics, events and the views of the dashboard and the CLI |
//! | `rollouts` | Advancing, steering and reverting roll-outs |
//! | `api` | The client, peer and admin ports |
//! | `runtime` | Startup, wiring, restarts and shutdown |

mod acme;
mod agent;
mod api;
mod audit;
mod base;
mod cells;
mod config;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod mesh;
mod observe;
mod oidc;
mod rollouts;
mod runtime;
mod services;
mod tickets;
mod trust;
mod xds;

pub use base::net::routes::{default_route_ip, ip_towards, is_local_ip, is_on_default_route};
pub use base::options::addresses::{AddressFlags, Addresses, PortAddresses, PortFlags};
pub use base::options::fleet::{AdvertisedHost, FleetOptions};
pub use base::options::services::{ServiceAddresses, ServiceDns};
pub use base::options::{NodeOptions, OptionsError, SnapshotSchedule, TlsFiles};
pub use config::safety::local::{
    LocalChange, LocalConfigError, LocalConfigs, LocalVersion, Unpinned, unpin,
};
pub use config::staging::record::rollout_after_restore;
pub use proxy_server::ServiceRange;
pub use runtime::error::RunError;
pub use runtime::{check, run};
pub use store_server::{HistoryLimits, Limits, PasswordError, hash_password};
pub use trust::identity::founding::{
    FoundingError, FoundingOptions, found_mesh, found_planned_mesh,
};
pub use trust::identity::local::IdentityError;
pub use trust::identity::restore::new_ca::{Losses, NewCa};
pub use trust::identity::restore::{
    IdentityRestoreError, RestoreOptions, RestoredServer, has_builtin_ca, remove_other_servers,
};
pub use trust::secrets::data_keys::{DataKeyError, DataKeyFile};
pub use trust::secrets::envelope::{EnvelopeError, KeyEnvelope};
pub use trust::secrets::missing::Undecryptable;
pub use trust::secrets::names::certificate_names;
pub use trust::secrets::seal::{secret_warning, validate_secret};
