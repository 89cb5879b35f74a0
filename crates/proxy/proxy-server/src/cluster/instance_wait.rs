//! One call's wait for an instance of its Service to return.

use std::time::Duration;

use rand::{Rng, RngExt as _};
use tokio::time::Instant;

use super::absence::Undelivered;
use super::shared::Permit;
use super::upstream::Upstream;

/// The pause between attempts grows with the wait, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The wait of one call, over all its attempts.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct InstanceWait {
    started: Option<Instant>,
}

/// The time until a call's next attempt. It counts against `limits.pending`.
#[derive(Debug)]
pub(crate) struct Pause {
    waited: Duration,
    _permit: Permit,
}

impl InstanceWait {
    pub(crate) fn has_started(self) -> bool {
        self.started.is_some()
    }

    /// Returns `None` if the call is to fail now.
    #[cold]
    pub(crate) fn claim(
        &mut self,
        upstream: &Upstream,
        cause: Undelivered,
        instance_name: Option<&str>,
    ) -> Option<Pause> {
        let limit = upstream.cluster.service.as_ref()?.instance_wait;
        let (shared, now) = (&upstream.shared, Instant::now());
        let outage = shared.absence.note_undelivered(cause, instance_name, now)?;
        let started = *self.started.get_or_insert(now);
        if now - outage.min(started) >= limit {
            return None;
        }
        let permit = shared.pending_permit(&upstream.cluster.limits);
        if permit.is_none() {
            upstream.counters().pending_overflows.increment();
        }
        Some(Pause {
            waited: now - started,
            _permit: permit?,
        })
    }
}

impl Pause {
    pub(crate) fn duration(&self, rng: &mut impl Rng) -> Duration {
        let longest = (self.waited / 2).clamp(PAUSE_MIN, PAUSE_MAX);
        longest.mul_f64(rng.random_range(0.5..1.0))
    }
}
