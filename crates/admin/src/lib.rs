//! The admin HTTP server: metrics, readiness, the active config and the mesh status.
//!
//! This crate handles HTTP only; the node supplies the content through [`AdminSource`]. Every
//! endpoint is read-only.

mod access;
mod pages;
mod server;

pub use access::{Access, AdminGuard};
pub use pages::{AdminSource, Readiness};
pub use server::AdminServer;
