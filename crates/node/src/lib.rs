//! A Skein node: the only crate that connects the store, gossip and the proxy.
//!
//! Each module uses only those above it:
//!
//! | module | responsibility |
//! |---|---|
//! | `options` | Settings and their validation |
//! | `blocking` | Running work on the blocking pool |
//! | `last_known_good` | The files for booting without the store |
//! | `net` | Sockets and certificates of the node's own ports |
//! | `state` | Handles to shared state: node info, phase, store and active config |
//! | `secrets` | Sealing of Secrets, and the data keys |
//! | `records` | The node's own replicated state, below `/skein/internal/` |
//! | `identity` | The built-in CA: credentials, key rotation, enrollment and access |
//! | `history` | Versions of the config, their differences, and undoing them |
//! | `staging` | The record of a roll-out, and the rules for config writes around it |
//! | `discovery` | DNS names, registered endpoints and health checks |
//! | `rate_limits` | Exchanging the shares of mesh-wide rate limits |
//! | `reports` | This node's report of its traffic, and fetching those of the others |
//! | `plugins` | Admitting, caching and deleting the modules of plugins |
//! | `safety` | Quarantining a config that crashes this node, and pinning one |
//! | `config` | Admission, config sources and the reconciler |
//! | `certificates` | Obtaining, renewing and serving managed certificates |
//! | `services` | Instances, certificates and names of services |
//! | `membership` | Bootstrapping, joining and rejoining the store cluster |
//! | `backup` | Scheduled snapshots |
//! | `agent` | The feed from servers to agents, at both ends |
//! | `status` | Gossiped metadata, mesh status and metrics |
//! | `views` | Reports merged with status, config and history, for the dashboard and the CLI |
//! | `events`, `vitals` | What a node reports for `skein events` and `skein doctor` |
//! | `rollouts` | Advancing, steering and reverting roll-outs |
//! | `xds` | Serving the config to Envoys and gRPC clients |
//! | `api` | The client, peer and admin ports |
//! | `runtime` | Startup, wiring, restarts and shutdown |

mod agent;
mod api;
mod backup;
mod blocking;
mod certificates;
mod config;
mod discovery;
mod events;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod history;
mod identity;
mod last_known_good;
mod membership;
mod net;
mod options;
mod plugins;
mod rate_limits;
mod records;
mod reports;
mod rollouts;
mod runtime;
mod safety;
mod secrets;
mod services;
mod staging;
mod state;
mod status;
mod views;
mod vitals;
mod xds;

pub use identity::founding::{FoundingError, FoundingOptions, found_mesh};
pub use identity::local::IdentityError;
pub use identity::restore::{
    IdentityRestoreError, RestoredServer, has_builtin_ca, remove_other_servers,
};
pub use net::sockets::default_route_ip;
pub use options::addresses::{AddressFlags, Addresses, PortAddresses, PortFlags};
pub use options::services::{ServiceAddresses, ServiceDns};
pub use options::{NodeOptions, OptionsError, SnapshotSchedule, TlsFiles};
pub use proxy_server::ServiceRange;
pub use runtime::error::RunError;
pub use runtime::run;
pub use safety::local::{
    LocalChange, LocalConfigError, LocalConfigs, LocalVersion, Unpinned, unpin,
};
pub use secrets::data_keys::{DataKeyError, DataKeyFile};
pub use secrets::missing::Undecryptable;
pub use secrets::seal::{secret_warning, validate_secret};
pub use staging::record::rollout_after_restore;
pub use store_server::{HistoryLimits, Limits, PasswordError, hash_password};
