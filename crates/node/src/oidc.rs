//! Stores the sessions of `oidc` filters. A server uses its own store, and an agent calls a server.

mod client;
mod service;

pub(crate) use client::{serve_agent, serve_server};
pub(crate) use service::SessionService;
