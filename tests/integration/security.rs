//! Authentication, roles, the audit log, TLS and Secrets.

mod audit_log;
mod auth;
mod client_tls;
mod monitor;
mod peer_tls;
mod secrets;
