//! Why joining or renewing failed.

use std::fmt;

use model::HostPort;

use crate::certificate::BACKDATE_SECONDS;

/// The largest tolerated clock difference. It leaves a margin below the backdating of certificates,
/// beyond which a new certificate would not be valid yet on the slower machine.
const CLOCK_SKEW_SECONDS_MAX: u64 = BACKDATE_SECONDS - 60;

/// The metadata with the reason for a refusal, for programs.
pub const REFUSAL_KEY: &str = "skein-refusal";
/// The reason that a server gives when it cannot check a token for lack of a quorum.
pub const NO_QUORUM_REFUSAL: &str = "no-quorum";

/// Why joining or renewing failed. Each message is one line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A server refused the token or the identity, with this message. A retry cannot help.
    #[error("{0}")]
    Refused(String),
    /// The only server that responded has a certificate from another CA.
    #[error("the server at {0} belongs to another mesh: its certificate is from a different CA")]
    Foreign(HostPort),
    /// The clocks of this machine and of a server differ too much.
    #[error("{0}; synchronize the clocks of both machines, for example with NTP")]
    Clock(String),
    /// No server completed the call. A retry may succeed.
    #[error("no server is available: {}", list(.0))]
    Unreachable(Vec<Failure>),
    /// The trusted roots cannot be loaded.
    #[error("{0}")]
    InvalidRoots(String),
}

/// A server that did not complete a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Its client address.
    pub server: HostPort,
    /// The cause.
    pub reason: String,
    /// The kind of cause, which decides the remedy.
    pub kind: FailureKind,
}

/// The kinds of [`Failure`], from the least to the most informative.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureKind {
    /// Nothing came back from the address.
    Silent,
    /// The machine refused the connection.
    Closed,
    /// Something responded, but did not complete the call.
    Other,
    /// The server has no quorum, and the reason names the servers that are down.
    NoQuorum,
}

impl Error {
    /// Of the servers that did not complete the call, the one that shows the cause best.
    pub fn main_failure(&self) -> Option<&Failure> {
        match self {
            Self::Unreachable(failures) => failures.iter().max_by_key(|it| it.kind),
            _ => None,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.server, self.reason)
    }
}

fn list(failures: &[Failure]) -> String {
    let failures: Vec<_> = failures.iter().map(Failure::to_string).collect();
    failures.join("; ")
}

/// Checks this machine's time against a server's.
pub fn check_clock(now: u64, server_time: u64) -> Result<(), Error> {
    let difference = match now.abs_diff(server_time) {
        ..=CLOCK_SKEW_SECONDS_MAX => return Ok(()),
        seconds @ ..7_200 => format!("{} minutes", (seconds + 30) / 60),
        seconds @ ..172_800 => format!("{} hours", (seconds + 1_800) / 3_600),
        seconds => format!("{} days", seconds.saturating_add(43_200) / 86_400),
    };
    let direction = if now > server_time {
        "ahead of"
    } else {
        "behind"
    };
    Err(Error::Clock(format!(
        "this machine's clock is {difference} {direction} the server's"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::NOW;

    #[test]
    fn a_wrong_clock_is_reported_with_its_direction_and_size() {
        assert_eq!(check_clock(NOW + 240, NOW), Ok(()));
        assert_eq!(check_clock(NOW - 240, NOW), Ok(()));
        for (now, expected) in [
            (NOW + 241, "4 minutes ahead of"),
            (NOW - 3 * 3_600 + 1, "3 hours behind"),
            (NOW + 30 * 86_400, "30 days ahead of"),
        ] {
            let message = check_clock(now, NOW).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
