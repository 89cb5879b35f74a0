//! Finding other nodes: this node's addresses, its seeds, and the addresses of former peers.

pub(crate) mod addresses;
pub(crate) mod known_peers;
pub(crate) mod seeds;
