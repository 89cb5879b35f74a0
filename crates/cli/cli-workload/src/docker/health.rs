//! Whether a container should get new calls.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The time that an engine may take to kill a container after its stop timeout.
const KILL_MARGIN: Duration = Duration::from_secs(5);
/// How long a container that ignores its stop signal drains, after the signal and before the kill.
const SHORT_DRAIN: Duration = Duration::from_secs(2);

/// When a container last got each signal.
pub(super) type Signals = BTreeMap<i32, Instant>;

/// The state of a running container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    /// Also without a health check.
    Healthy,
    Starting,
    Unhealthy,
    Paused,
    Stopping,
}

impl Condition {
    /// Why the container gets no new calls.
    pub(super) fn problem(self) -> Option<&'static str> {
        match self {
            Self::Healthy => None,
            Self::Starting => Some("the container's health check has not passed yet"),
            Self::Unhealthy => Some("the container's health check fails"),
            Self::Paused => Some("the container is paused"),
            Self::Stopping => Some("the container is stopping"),
        }
    }
}

/// How the engine stops a container.
#[derive(Debug, Clone, Copy)]
pub(super) struct StopPolicy {
    pub(super) signal: i32,
    pub(super) timeout: Duration,
}

/// A part of the time after a stop signal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Phase {
    pub(super) is_draining: bool,
    pub(super) end: Instant,
}

impl StopPolicy {
    /// Returns `None` unless the container is being stopped. Docker reports `stop` and `kill`
    /// alike, so one that outlives its timeout is not.
    ///
    /// A first process without a handler ignores the signal, and works until it is killed. If it
    /// drained for all that time, the calls of a sole instance would time out.
    pub(super) fn phase(
        self,
        signals: &Signals,
        now: Instant,
        has_handler: impl FnOnce(i32) -> bool,
    ) -> Option<Phase> {
        let signalled = *signals.get(&self.signal)?;
        let phase = |is_draining, after: Duration| Phase {
            is_draining,
            end: signalled + after,
        };
        let phases = [
            phase(true, SHORT_DRAIN),
            phase(
                has_handler(self.signal),
                self.timeout.saturating_sub(SHORT_DRAIN),
            ),
            phase(true, self.timeout + KILL_MARGIN),
        ];
        phases.into_iter().find(|it| now < it.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character for each second after the signal: draining, serving or not stopping.
    fn timeline(signal: i32, timeout_seconds: u64, has_handler: bool) -> String {
        let (start, timeout) = (Instant::now(), Duration::from_secs(timeout_seconds));
        let policy = StopPolicy { signal: 3, timeout };
        let signals = Signals::from([(signal, start)]);
        let at = |second| {
            let phase = policy.phase(&signals, start + Duration::from_secs(second), |_| {
                has_handler
            });
            phase.map_or('-', |it| if it.is_draining { 'd' } else { 's' })
        };
        (0..17).map(at).collect()
    }

    #[test]
    fn only_the_stop_signal_drains_and_only_for_a_while() {
        assert_eq!(timeline(1, 10, true), "-----------------");
        assert_eq!(timeline(3, 10, true), "ddddddddddddddd--");
    }

    #[test]
    fn a_container_that_ignores_the_signal_serves_until_shortly_before_the_kill() {
        assert_eq!(timeline(3, 10, false), "ddssssssddddddd--");
        assert_eq!(timeline(3, 1, false), "dddddd-----------");
    }
}
