//! Polls a condition, and fails the test if it does not come true.

use std::time::{Duration, Instant};

/// The pause after the first poll. Later ones grow to the interval.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// The longest pause after a costly poll.
const REST_MAX: Duration = Duration::from_millis(500);

/// How long and how often to poll.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    /// When the test fails.
    pub timeout: Duration,
    /// The longest pause between two polls.
    pub interval: Duration,
}

impl Wait {
    /// For what a server in the test's own process does by itself.
    pub const SHORT: Self = Self {
        timeout: Duration::from_secs(10),
        interval: Duration::from_millis(5),
    };
    /// For what needs an election, a retry or another process.
    pub const LONG: Self = Self {
        timeout: Duration::from_secs(30),
        interval: Duration::from_millis(10),
    };

    /// Waits until `condition` holds. The timeout includes a poll that hangs.
    pub async fn until(self, what: &str, mut condition: impl AsyncFnMut() -> bool) {
        let polls = self.start(what);
        let polling = async {
            while !condition().await {
                tokio::time::sleep(polls.pause()).await;
            }
        };
        let result = tokio::time::timeout(self.timeout, polling).await;
        assert!(result.is_ok(), "timed out waiting for: {what}");
    }

    /// Blocks the thread until `check` returns a value. A costly check, such as one that starts a
    /// process, runs less often as the wait grows, which leaves the CPU to what it waits for.
    #[track_caller]
    pub fn blocking<T>(self, what: &str, mut check: impl FnMut() -> Option<T>) -> T {
        let polls = self.start(what);
        loop {
            let polled = Instant::now();
            if let Some(found) = check() {
                return found;
            }
            let rest = (polled.elapsed() * 8).min(polls.started.elapsed() / 4);
            std::thread::sleep(polls.pause().max(rest.min(REST_MAX)));
        }
    }

    fn start(self, what: &str) -> Polls<'_> {
        Polls {
            wait: self,
            what,
            started: Instant::now(),
        }
    }
}

/// Waits [briefly](Wait::SHORT) until `condition` holds.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let polls = Wait::SHORT.start(what);
    while !condition() {
        tokio::time::sleep(polls.pause()).await;
    }
}

/// Waits [longer](Wait::LONG) until `check` returns a value.
pub async fn until<T, F>(what: &str, mut check: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let polls = Wait::LONG.start(what);
    loop {
        if let Some(found) = check().await {
            return found;
        }
        tokio::time::sleep(polls.pause()).await;
    }
}

struct Polls<'a> {
    wait: Wait,
    what: &'a str,
    started: Instant,
}

impl Polls<'_> {
    /// The pause before the next poll. Panics after the timeout.
    #[track_caller]
    fn pause(&self) -> Duration {
        let (elapsed, what) = (self.started.elapsed(), self.what);
        assert!(
            elapsed < self.wait.timeout,
            "timed out after {elapsed:.0?} waiting for: {what}"
        );
        (elapsed / 2).clamp(PAUSE_MIN, self.wait.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRIEF: Wait = Wait {
        timeout: Duration::from_millis(10),
        ..Wait::SHORT
    };

    #[test]
    #[should_panic = "waiting for: a value"]
    fn a_condition_that_never_holds_fails_the_test() {
        BRIEF.blocking("a value", || None::<()>);
    }

    #[tokio::test]
    #[should_panic = "waiting for: a response"]
    async fn a_poll_that_hangs_fails_the_test() {
        BRIEF.until("a response", std::future::pending).await;
    }
}
