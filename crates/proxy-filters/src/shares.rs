//! What nodes exchange to divide a mesh-wide rate limit among them.

/// Connects this node's mesh-wide rate limits to gossip.
#[derive(Debug, Default)]
pub struct ShareExchange {}
