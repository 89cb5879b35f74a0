//! Calls between nodes: a follower forwards writes, reads and membership changes to the leader.

pub(crate) mod client;
pub(crate) mod data_keys;
pub(crate) mod receiver;
pub(crate) mod sender;
