//! Heartbeat, election and request timeouts, and their defaults.

use std::time::Duration;

/// The election timeout must cover this many heartbeat intervals, as in etcd.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 5;
/// The longest election timeout, as in etcd.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// Raft's timers count whole milliseconds.
const HEARTBEAT_MIN: Duration = Duration::from_millis(1);
/// The request timeout is two election timeouts plus this.
const REQUEST_MARGIN: Duration = Duration::from_secs(3);

/// The store's heartbeat, election and request timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// The interval between a leader's heartbeats. A response may take longer than this.
    pub heartbeat: Duration,
    /// The election timeout: how long after a leader's last call a follower supports no other
    /// candidate, and the earliest time at which it campaigns. Also the timeout of a pre-vote.
    pub election_min: Duration,
    /// The latest time at which such a follower campaigns, and how long a leader accepts proposals
    /// without responses from a quorum.
    pub election_max: Duration,
    /// How long a proposal or a linearizable read may take before the caller gets an error.
    pub request: Duration,
}

/// Why a heartbeat interval and an election timeout cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TimingsError {
    /// The heartbeat interval is below a millisecond.
    #[error("the heartbeat interval {0:?} is too short; use at least {HEARTBEAT_MIN:?}")]
    HeartbeatTooShort(Duration),
    /// A few late heartbeats would start an election.
    #[error(
        "the election timeout {election_timeout:?} must be at least {HEARTBEATS_PER_ELECTION_MIN} \
         times the heartbeat interval {heartbeat:?}; raise the timeout or lower the interval"
    )]
    ElectionTooShort {
        /// The heartbeat interval that was given.
        heartbeat: Duration,
        /// The election timeout that was given.
        election_timeout: Duration,
    },
    /// The election timeout is above the limit.
    #[error("the election timeout {0:?} is too long; use at most {ELECTION_TIMEOUT_MAX:?}")]
    ElectionTooLong(Duration),
}

impl Timings {
    /// The default heartbeat interval, as in etcd.
    pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
    /// The default election timeout, as in etcd.
    pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

    /// Timings from the two settings that etcd calls `--heartbeat-interval` and `--election-timeout`.
    ///
    /// A follower campaigns after 1 to 1.5 election timeouts without a call from its leader. A round
    /// trip must fit into the election timeout.
    ///
    /// # Errors
    /// [`TimingsError`] names the value and its limit.
    pub fn new(heartbeat: Duration, election_timeout: Duration) -> Result<Self, TimingsError> {
        if heartbeat < HEARTBEAT_MIN {
            return Err(TimingsError::HeartbeatTooShort(heartbeat));
        }
        if election_timeout > ELECTION_TIMEOUT_MAX {
            return Err(TimingsError::ElectionTooLong(election_timeout));
        }
        if election_timeout < heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_MIN) {
            return Err(TimingsError::ElectionTooShort {
                heartbeat,
                election_timeout,
            });
        }
        Ok(Self {
            heartbeat,
            election_min: election_timeout,
            election_max: election_timeout * 3 / 2,
            request: two_elections(election_timeout) + REQUEST_MARGIN,
        })
    }

    /// The timeout for connecting to a member, and for a call that may have to connect first: with
    /// TLS that takes three round trips.
    pub(crate) fn call(&self) -> Duration {
        two_elections(self.election_min)
    }

    /// The timeout of a call whose response waits for the member's disk. It is far above any round
    /// trip: keep-alives detect a vanished host, and a reset detects a dead process.
    pub(crate) fn disk_call(&self) -> Duration {
        self.call() * 5
    }
}

/// Two election timeouts, but at least the default: fast elections do not make requests faster.
fn two_elections(election_timeout: Duration) -> Duration {
    election_timeout.max(Timings::ELECTION_TIMEOUT) * 2
}

impl Default for Timings {
    /// 100 ms heartbeats, a 1 s election timeout and a 5 s request timeout.
    ///
    /// A leader whose host vanished is replaced within 2 s, and one whose process died in a
    /// fraction of that (see `election::failover`). Round trips of 350 ms are tolerated.
    fn default() -> Self {
        Self::new(Self::HEARTBEAT_INTERVAL, Self::ELECTION_TIMEOUT).expect("the defaults are valid")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timings(heartbeat_ms: u64, election_ms: u64) -> Result<Timings, TimingsError> {
        Timings::new(
            Duration::from_millis(heartbeat_ms),
            Duration::from_millis(election_ms),
        )
    }

    #[test]
    fn timeouts_grow_with_the_election_timeout_and_never_fall_below_the_defaults() {
        let seconds = |timings: Timings| (timings.call().as_secs(), timings.request.as_secs());
        assert_eq!(seconds(Timings::default()), (2, 5));
        assert_eq!(seconds(timings(10, 50).unwrap()), (2, 5));
        assert_eq!(seconds(timings(500, 5000).unwrap()), (10, 13));
    }

    #[test]
    fn every_accepted_pair_is_ordered_in_whole_milliseconds() {
        for (heartbeat, election) in [(1, 5), (100, 500), (1, 50_000), (10_000, 50_000)] {
            let timings = timings(heartbeat, election).unwrap();
            assert!(timings.heartbeat.as_millis() < timings.election_min.as_millis());
            assert!(timings.election_min.as_millis() < timings.election_max.as_millis());
        }
    }

    #[test]
    fn errors_name_the_value_and_its_limit() {
        let error = |heartbeat, election| timings(heartbeat, election).unwrap_err().to_string();
        assert_eq!(
            error(0, 1000),
            "the heartbeat interval 0ns is too short; use at least 1ms"
        );
        assert_eq!(
            error(100, 50_001),
            "the election timeout 50.001s is too long; use at most 50s"
        );
        let expected = "timeout 499ms must be at least 5 times the heartbeat interval 100ms";
        assert!(error(100, 499).contains(expected));
        assert!(Timings::new(Duration::MAX, Duration::from_secs(1)).is_err());
    }
}
