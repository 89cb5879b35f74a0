//! Authentication, TLS and Secrets.

pub(crate) mod auth;
pub(crate) mod client_tls;
pub(crate) mod peer_tls;
pub(crate) mod secrets;
