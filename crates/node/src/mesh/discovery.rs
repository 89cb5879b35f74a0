//! Endpoint discovery and health: DNS names, registered endpoints and shared health checks.

pub(crate) mod dns;
pub(crate) mod health;
pub(crate) mod registrations;
