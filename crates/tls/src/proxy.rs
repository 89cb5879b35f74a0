//! TLS for the proxy: downstream and upstream contexts, and sessions that do no I/O themselves.

pub(crate) mod client_policy;
pub(crate) mod downstream;
pub(crate) mod inspect;
pub(crate) mod managed;
mod pairs;
pub(crate) mod quic;
pub(crate) mod session;
pub(crate) mod sni;
pub(crate) mod tickets;
pub(crate) mod upstream;
