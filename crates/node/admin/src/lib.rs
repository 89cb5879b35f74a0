//! The admin HTTP server: metrics, readiness, the active config, the status and the dashboard.
//!
//! This crate handles HTTP only; the node supplies the content through [`AdminSource`]. Every
//! endpoint is read-only.

mod access;
mod pages;
mod server;
mod ui;

pub use access::{Access, AdminGuard, Denial, Revoked, VIEW_DENIED};
pub use pages::{AdminSource, Readiness, ViewFuture};
pub use server::AdminServer;
