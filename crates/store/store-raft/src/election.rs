//! Leader failure detection and election timing, on top of openraft's own.

pub(crate) mod failover;
pub(crate) mod follower_lease;
pub(crate) mod leader_liveness;
pub(crate) mod stalled_leader;
