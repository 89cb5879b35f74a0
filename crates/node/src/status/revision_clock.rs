//! When each config revision was first known here: by it, a node that lacks one is STALE or not.
//!
//! Owns the verdict in time. Pure: times are arguments.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use model::ConfigRevision;

/// A node may lack a revision for so long before it is STALE: a change needs a moment to travel.
pub(crate) const STALE_AFTER: Duration = Duration::from_secs(2);
/// So many revisions are remembered with their own times; older ones count as long known.
const REVISIONS_MAX: usize = 1024;

/// The newest revision that anybody is known to run, and since when each was known.
#[derive(Debug, Default)]
pub(crate) struct RevisionClock {
    /// Ascending in both; the last one is the newest.
    first_seen: VecDeque<(ConfigRevision, Instant)>,
    /// Up to here all revisions are long known.
    forgotten: ConfigRevision,
}

impl RevisionClock {
    /// Takes note that `revision` is accepted. Older ones than the newest change nothing.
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

    /// The newest revision noted.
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
    fn a_node_is_stale_by_the_oldest_revision_that_it_lacks() {
        let (start, mut clock) = (Instant::now(), RevisionClock::default());
        for n in 1..=10u64 {
            clock.record(ConfigRevision(n), after(start, n * 1000));
        }
        assert_eq!(clock.newest(), ConfigRevision(10));
        // Revision 8 is known for 2.5 s, revision 9 for 1.5 s.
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
