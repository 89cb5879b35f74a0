//! The admin HTTP server: metrics, readiness, the active config and the mesh status.
//!
//! This crate handles HTTP only; the node supplies the content through [`AdminSource`]. Every
//! endpoint is read-only.

mod pages;
mod server;

pub use pages::{AdminSource, Readiness};
pub use server::AdminServer;
