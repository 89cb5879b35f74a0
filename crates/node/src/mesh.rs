//! Membership, endpoint discovery, rate limit shares, reports and scheduled snapshots.

pub(crate) mod backup;
pub(crate) mod discovery;
pub(crate) mod membership;
pub(crate) mod rate_limits;
pub(crate) mod reports;
