//! How long a request looks for a leader.
//!
//! Owns the reading of the caller's own deadline (`grpc-timeout`). Never ends a request by itself.

use std::time::Duration;

use tokio::time::Instant;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use crate::limits::Limits;

/// After a failed attempt the next one waits for news about the leader, but at most so long.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Until when a request looks for a leader. After that it ends, and surely did nothing.
#[derive(Debug, Clone, Copy)]
pub struct LeaderDeadline {
    pub(crate) at: Instant,
}

impl LeaderDeadline {
    /// The patience of a request that arrived now. It ends before the caller's, so that the caller
    /// is told that nothing was done, instead of having to guess.
    pub fn of(metadata: &MetadataMap, limits: &Limits) -> Self {
        Self::of_headers(metadata.as_ref(), limits)
    }

    /// The same, of a request that is not gRPC's yet.
    pub(crate) fn of_headers(headers: &HeaderMap, limits: &Limits) -> Self {
        let timeout = rpc::response_timeout(headers);
        let wait = timeout.map_or(limits.leader_wait, |reply| reply.min(limits.leader_wait));
        Self {
            at: Instant::now() + wait,
        }
    }

    /// The patience of a request of the node's own.
    pub fn internal(limits: &Limits) -> Self {
        Self::of(&MetadataMap::new(), limits)
    }

    /// When to look again if there is no news before.
    pub(crate) fn next_attempt(self) -> Instant {
        (Instant::now() + RETRY_INTERVAL).min(self.at)
    }

    /// Whether it is at its end.
    pub(crate) fn is_expired(self) -> bool {
        Instant::now() >= self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shorter_of_limit_and_caller_counts() {
        let limits = Limits::default();
        let of = |timeout: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert(rpc::TIMEOUT_HEADER, timeout.parse().unwrap());
            LeaderDeadline::of(&metadata, &limits).at
        };
        let now = Instant::now();
        assert!(of("800m") < now + Duration::from_millis(790));
        assert!(of("60S") >= now + limits.leader_wait);
        assert!(of("60S") < now + Duration::from_secs(50));
        assert!(of("rubbish") >= now + limits.leader_wait);
    }
}
