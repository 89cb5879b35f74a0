//! The admin address: metrics, readiness, the config in force and the mesh's status over HTTP.
//!
//! Owns the HTTP of it. Never knows what it serves: the node answers through [`AdminSource`]. Read-only:
//! nothing here changes anything, so a stray request cannot hurt.

mod pages;
mod server;

pub use pages::{AdminSource, Readiness};
pub use server::AdminServer;
