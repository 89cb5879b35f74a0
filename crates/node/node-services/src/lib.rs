//! The node's part in calls between services. The proxy carries the calls themselves.
//!
//! | module | responsibility |
//! |---|---|
//! | `permission` | Who may run a Service |
//! | `certificates` | Issuing, renewing and saving the certificates of services |
//! | `ids`, `instances` | The instances on this node: probing and draining them |
//! | `sessions`, `statics` | Their sources: `skein run` and the config |
//! | `registration`, `registrar` | Writing them to the store: the server's side and the node's |
//! | `cut_off`, `orphans` | The leader keeps those of agents that reach no server, and deletes those of removed nodes |
//! | `health`, `catalog`, `dns` | The instances of all nodes, and their names |
//! | `settings` | The variables and files of instances, and their restarts |
//! | `restart` | Taking the requests of `skein restart` |
//! | `keys` | A service's access to the store |
//! | `forward` | Relaying a login's connections to a Service |
//! | `oidc` | Storing the sessions of `oidc` filters, through any server |
//! | `problems` | What keeps services from working, for metrics and `skein doctor` |
//! | `host` | Assembling and starting these parts |

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod catalog;
pub mod certificates;
pub mod cut_off;
mod dns;
pub mod forward;
pub mod health;
pub mod host;
mod ids;
mod instances;
pub mod keys;
pub mod oidc;
pub mod orphans;
mod permission;
pub mod problems;
mod registrar;
pub mod registration;
pub mod restart;
pub mod sessions;
pub mod settings;
mod static_owner;
mod statics;

pub use instances::LocalInstances;
