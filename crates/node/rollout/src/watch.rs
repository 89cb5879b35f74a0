//! The record of a completed roll-out while it is watched for late harm.
//!
//! It stays `Completed`, so it blocks no change, and Skein 0.3 reads it as any other. The watch
//! runs by the wall clock from `updated_at_ms`. So it needs no writes, and does not resume with an
//! outdated baseline after an outage or a restore.

use crate::baseline::Baseline;
use crate::record::{Rollout, State};

impl Rollout {
    /// Whether the leader has yet to end its watch.
    pub fn is_watched(&self) -> bool {
        self.state == State::Completed && self.progress.is_watched
    }

    /// When the watch ends in Unix time, if it is running.
    pub fn watched_until_ms(&self, unix_ms: u64) -> Option<u64> {
        let (since_ms, watch_ms) = (self.updated_at_ms, self.policy.watch_ms);
        let is_running = self.is_watched() && unix_ms.abs_diff(since_ms) < watch_ms;
        is_running.then_some(since_ms.saturating_add(watch_ms))
    }

    /// The reason to revert the completed change, if that is due.
    pub fn late_revert_reason(&self) -> Option<String> {
        let harm = self.late_harm.as_ref()?;
        let is_due = self.is_watched() && harm.kept_because.is_none();
        is_due.then(|| format!("after the last stage, {}", harm.reason))
    }

    /// The late harm of a change that stays, and why it does.
    pub fn late_warning(&self) -> Option<String> {
        let harm = self.late_harm.as_ref()?;
        let (reason, cause) = (&harm.reason, harm.kept_because.as_ref()?);
        let previous = self.change.version.saturating_sub(1);
        Some(format!(
            "after the last stage, {reason} (not reverted, because {cause}); to undo the change \
             and any later one, run `skein config rollback {previous}`"
        ))
    }

    /// Ends the watch. A revert that is due is given up for `cause`.
    pub fn end_watch(&mut self, cause: &str) {
        self.progress.is_watched = false;
        self.progress.baseline = Baseline::default();
        if let Some(harm) = &mut self.late_harm {
            harm.kept_because.get_or_insert_with(|| cause.to_owned());
        }
    }

    /// The record once `version` has undone the change, if that was due.
    pub fn reverted_late(mut self, version: u64, unix_ms: u64) -> Option<Self> {
        let reason = self.late_revert_reason()?;
        self.enter(State::Reverted, reason);
        (self.reverted_in, self.updated_at_ms) = (Some(version), unix_ms);
        Some(self)
    }
}
