//! The node's part in calls between services. The proxy carries the calls themselves.
//!
//! | module | responsibility |
//! |---|---|
//! | `permission`, `servers` | Who may run a Service; calling any server |
//! | `certificates` | Issuing, renewing and saving the certificates of services |
//! | `ids`, `instances` | The instances on this node: probing and draining them |
//! | `sessions`, `statics` | Their sources: `skein run` and the config |
//! | `registration`, `registrar` | Writing them to the store: the server's side and the node's |
//! | `health`, `catalog`, `dns` | The instances of all nodes, and their names |
//! | `settings` | The variables and files of instances, and their restarts |
//! | `keys` | A service's access to the store |
//! | `problems` | What keeps services from working, for metrics and `skein doctor` |
//! | `host` | Assembling and starting these parts |

pub(crate) mod catalog;
pub(crate) mod certificates;
mod dns;
pub(crate) mod health;
pub(crate) mod host;
mod ids;
mod instances;
pub(crate) mod keys;
pub(crate) mod orphans;
mod permission;
pub(crate) mod problems;
mod registrar;
pub(crate) mod registration;
pub(crate) mod servers;
pub(crate) mod sessions;
pub(crate) mod settings;
mod static_owner;
mod statics;
