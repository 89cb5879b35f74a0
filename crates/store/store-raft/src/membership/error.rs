//! Errors from membership changes and leadership transfers.

use crate::status::Leader;

/// An error from a membership change or a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This node is not the leader. Nothing changed.
    #[error("this node is not the leader; send the request to the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<Leader>,
    },
    /// This node already belongs to a store cluster. Nothing changed.
    #[error("{0}")]
    AlreadyFormed(String),
    /// The change is invalid, or another is in progress. Nothing changed.
    #[error("{0}")]
    Rejected(String),
    /// No quorum responded in time. The change may still take effect.
    #[error("{0} timed out; check which members are down, then check the member list")]
    TimedOut(&'static str),
    /// The store has stopped.
    #[error("the store has stopped; try another node")]
    Stopped,
}
