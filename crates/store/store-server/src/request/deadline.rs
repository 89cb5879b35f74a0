//! How long a request waits for a leader, derived from the client's `grpc-timeout`.

use std::time::Duration;

use tokio::time::Instant;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use crate::limits::Limits;

/// After a failed attempt, the next one waits for a leader change, but at most this long.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The time until which a request waits for a leader. It then fails without having been proposed.
#[derive(Debug, Clone, Copy)]
pub struct LeaderDeadline {
    pub(crate) at: Instant,
}

impl LeaderDeadline {
    /// The deadline of a request that arrives now. It is earlier than the client's own, so that the
    /// client learns that nothing was proposed instead of timing out with an unknown outcome.
    pub fn of(metadata: &MetadataMap, limits: &Limits) -> Self {
        Self::of_headers(metadata.as_ref(), limits)
    }

    /// Like [`Self::of`], from HTTP headers.
    pub(crate) fn of_headers(headers: &HeaderMap, limits: &Limits) -> Self {
        let timeout = rpc::response_timeout(headers);
        let wait = timeout.map_or(limits.leader_wait, |reply| reply.min(limits.leader_wait));
        Self {
            at: Instant::now() + wait,
        }
    }

    /// The deadline of a request that the node makes itself.
    pub fn internal(limits: &Limits) -> Self {
        Self::of(&MetadataMap::new(), limits)
    }

    /// When to retry if the leader does not change first.
    pub(crate) fn next_attempt(self) -> Instant {
        (Instant::now() + RETRY_INTERVAL).min(self.at)
    }

    pub(crate) fn is_expired(self) -> bool {
        Instant::now() >= self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_the_shorter_of_the_limit_and_the_client_timeout() {
        let limits = Limits::default();
        let of = |timeout: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert(rpc::TIMEOUT_HEADER, timeout.parse().unwrap());
            LeaderDeadline::of(&metadata, &limits).at
        };
        let now = Instant::now();
        assert!(of("800m") < Instant::now() + Duration::from_millis(790));
        assert!(of("60S") >= now + limits.leader_wait);
        assert!(of("60S") < now + Duration::from_secs(50));
        assert!(of("rubbish") >= now + limits.leader_wait);
    }
}
