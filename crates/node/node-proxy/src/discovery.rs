//! Endpoint discovery and health: DNS names, registered endpoints and shared health checks.

pub mod dns;
pub mod health;
pub mod registrations;
