//! Counters, response flags and the access log.

pub(crate) mod access_log;
pub(crate) mod counters;
pub(crate) mod flags;
pub(crate) mod handshake;
pub(crate) mod rejection;
