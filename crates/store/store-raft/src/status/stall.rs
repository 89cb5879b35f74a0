//! Why a running member makes no progress.

/// Work that a member has not completed for a request timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Stall {
    /// A write to the log.
    #[error("a write to the log has stalled; check this node's disk")]
    Disk,
    /// Applying committed entries.
    #[error("applying the log has stalled; check this node's CPU, memory and disk")]
    Apply,
    /// A leader's probes of a majority, although small entries still get through.
    #[error("this leader's calls to most voters fail; check the MTU of this node's network")]
    Network,
    /// The calls of a majority to their leader, so that they can forward no request.
    #[error("most voters cannot call this leader; check the firewall of its peer port")]
    Unreachable,
    /// A leader's new connections, which certificates prevent.
    #[error("this leader's clock differs from that of most voters; synchronize it")]
    Clock,
    /// Writes to the logs of so many other voters that nothing can commit.
    #[error("too few voters store new writes; check the disks of the other servers")]
    Quorum,
}
