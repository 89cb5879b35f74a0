//! Managed certificates: those of listeners with `tls: auto` or `tls: internal`.
//!
//! They are records rather than config, so a renewal is no config revision. The leader obtains
//! them, and stores every step so that its successor can continue. Every node serves the challenges
//! and the results.
//!
//! | module | responsibility |
//! |---|---|
//! | `record` | The keys and values of the records |
//! | `local` | Every node: loads the records into the proxy, and keeps a copy on disk |
//! | `metrics` | Expiry and failures |
//! | `source` | Servers: follows the records in the store |
//! | `plan` | What is due, and what can be deleted |
//! | `attempt` | The writes of one attempt to obtain a certificate |
//! | `propagation` | Waiting until every node has a challenge |
//! | `dns` | The TXT records of DNS-01 |
//! | `pause` | Holding back all orders while a CA limits the account |
//! | `account` | The mesh's account at a CA |
//! | `external`, `internal` | The two issuers |
//! | `renewal_info` | Moving renewals into the windows that a CA suggests |
//! | `copies` | Which nodes receive a host's copy of a wildcard certificate |
//! | `manager` | The leader's task |
//! | `events` | The outcomes of orders, for `skein events` |
//! | `service` | The gRPC service behind `skein cert` |

mod account;
mod attempt;
mod copies;
pub mod dns;
pub mod events;
mod external;
mod internal;
pub mod local;
pub mod manager;
pub mod metrics;
mod pause;
mod plan;
pub mod propagation;
mod record;
mod renewal_info;
pub mod service;
pub mod source;

pub use copies::CopyFilter;
pub use record::{PREFIX, is_needed_by};
