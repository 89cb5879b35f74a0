//! Keeps a node's proxy supplied with everything that changes while it runs.
//!
//! | module | responsibility |
//! |---|---|
//! | `reconcile` | Applying each committed config |
//! | `watchdog`, `metrics` | Detecting and reporting a config that stalls the workers |
//! | `discovery` | Registered and DNS endpoints, and their health |
//! | `acme` | Obtaining, renewing and serving managed certificates |
//! | `tickets` | The shared keys of TLS session tickets |
//! | `rate_limits` | The usage of mesh-wide rate limits |

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod acme;
pub mod discovery;
pub mod metrics;
pub mod rate_limits;
pub mod reconcile;
pub mod tickets;
pub mod watchdog;
