//! Records when each config revision was first seen, to decide whether a node is STALE.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use model::{ConfigRevision, MeshId};

/// How long a node may lack a revision before it is STALE, allowing for propagation.
pub(crate) const STALE_AFTER: Duration = Duration::from_secs(2);
/// The number of revisions whose times are kept. Older ones count as long past.
const REVISIONS_MAX: usize = 1024;

/// The known config revisions, each with the time it was first seen.
#[derive(Debug, Default)]
pub(crate) struct RevisionClock {
    /// Ascending by both revision and time.
    first_seen: VecDeque<(ConfigRevision, Instant)>,
    /// The newest revision whose time was dropped.
    forgotten: ConfigRevision,
    mesh_id: Option<MeshId>,
}

impl RevisionClock {
    /// Starts over if the mesh has changed, as it does for an agent after a restore.
    pub(crate) fn set_mesh(&mut self, mesh_id: Option<MeshId>) {
        if self
            .mesh_id
            .zip(mesh_id)
            .is_some_and(|(old, new)| old != new)
        {
            *self = Self::default();
        }
        self.mesh_id = mesh_id.or(self.mesh_id);
    }

    /// Records a committed revision. Does nothing unless it is the newest so far.
    pub(crate) fn record(&mut self, revision: ConfigRevision, now: Instant) {
        if revision <= self.newest() {
            return;
        }
        self.first_seen.push_back((revision, now));
        if self.first_seen.len() > REVISIONS_MAX
            && let Some((oldest, _)) = self.first_seen.pop_front()
        {
            self.forgotten = oldest;
        }
    }

    /// Forgets the revisions after `newest`, which no node has any more. Ignores 0, which is unknown.
    pub(crate) fn rewind(&mut self, newest: ConfigRevision) {
        if newest.0 > 0 && newest < self.newest() {
            self.first_seen.retain(|(known, _)| *known <= newest);
            self.forgotten = self.forgotten.min(newest);
        }
    }

    /// The newest revision recorded.
    pub(crate) fn newest(&self) -> ConfigRevision {
        self.first_seen
            .back()
            .map_or(self.forgotten, |(revision, _)| *revision)
    }

    /// Whether a node that runs `revision` has lacked a newer one for longer than [`STALE_AFTER`].
    pub(crate) fn is_stale(&self, revision: ConfigRevision, now: Instant) -> bool {
        if revision < self.forgotten {
            return true;
        }
        let at = self
            .first_seen
            .partition_point(|(known, _)| *known <= revision);
        let missing = self.first_seen.get(at);
        missing.is_some_and(|(_, since)| now.saturating_duration_since(*since) > STALE_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[test]
    fn staleness_depends_on_the_oldest_missing_revision() {
        let (start, mut clock) = (Instant::now(), RevisionClock::default());
        for n in 1..=10u64 {
            clock.record(ConfigRevision(n), after(start, n * 1000));
        }
        assert_eq!(clock.newest(), ConfigRevision(10));
        // Revision 8 has been known for 2.5 s, revision 9 for 1.5 s.
        let now = after(start, 10_500);
        assert!(clock.is_stale(ConfigRevision(7), now));
        assert!(!clock.is_stale(ConfigRevision(8), now));
        assert!(!clock.is_stale(ConfigRevision(10), after(start, 60_000)));
    }

    #[test]
    fn under_steady_change_a_node_that_keeps_up_is_never_stale() {
        let (start, mut clock) = (Instant::now(), RevisionClock::default());
        for n in 1..=5000u64 {
            let now = after(start, n * 10);
            clock.record(ConfigRevision(n), now);
            // It is always a hundred revisions, one second, behind.
            assert!(
                !clock.is_stale(ConfigRevision(n.saturating_sub(100)), now),
                "{n}"
            );
        }
        assert!(
            clock.is_stale(ConfigRevision(3), after(start, 50_000)),
            "long forgotten"
        );
    }
}
