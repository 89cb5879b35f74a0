//! Stores the sessions of `oidc` filters. A server uses its own store, and an agent calls a server.

mod client;
mod service;

pub use client::{serve_agent, serve_server};
pub use service::SessionService;
