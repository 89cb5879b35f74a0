//! The encrypted UDP transport under chitchat: sockets, fragmentation and rate limits.

pub(crate) mod fragment;
pub(crate) mod network;
pub(crate) mod ping;
pub(crate) mod rate_limit;
pub(crate) mod return_paths;
pub(crate) mod socket;
