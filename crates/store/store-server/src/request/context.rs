//! The context that accompanies a config change to the leader.

use bytes::Bytes;

/// What the node that received a config change reports to admission on the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeContext {
    /// The author and the options, in admission's own encoding.
    pub request: Bytes,
    /// The change restores an earlier config, so it is accepted even if the store is full.
    pub is_rollback: bool,
}
