//! Authentication, TLS and Secrets.

mod auth;
mod client_tls;
mod peer_tls;
mod secrets;
