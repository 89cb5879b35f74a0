//! When each cluster is next swept, so that a wake-up visits only those due.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

/// The next sweep of each cluster, by cluster key.
#[derive(Debug, Default)]
pub(crate) struct SweepSchedule {
    times: BTreeMap<Arc<str>, Instant>,
    queue: BTreeSet<(Instant, Arc<str>)>,
}

impl SweepSchedule {
    /// Schedules a cluster's next sweep, or cancels it if `time` is `None`.
    pub(crate) fn set(&mut self, key: &Arc<str>, time: Option<Instant>) {
        if self.times.get(key) == time.as_ref() {
            return;
        }
        if let Some(before) = self.times.remove(key) {
            self.queue.remove(&(before, key.clone()));
        }
        if let Some(time) = time {
            self.times.insert(key.clone(), time);
            self.queue.insert((time, key.clone()));
        }
    }

    /// The time of the earliest sweep.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.queue.first().map(|(time, _)| *time)
    }

    /// The clusters whose sweep is due at `now`.
    pub(crate) fn due(&self, now: Instant) -> Vec<Arc<str>> {
        let due = self.queue.iter().take_while(|(time, _)| *time <= now);
        due.map(|(_, key)| key.clone()).collect()
    }

    /// All clusters that have a sweep scheduled.
    pub(crate) fn all(&self) -> Vec<Arc<str>> {
        self.times.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_cluster_is_due_at_its_latest_time_only() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut sweeps = SweepSchedule::default();
        for (key, seconds) in [("a", 1), ("b", 2), ("c", 3), ("a", 4)] {
            sweeps.set(&key.into(), Some(at(seconds)));
        }
        sweeps.set(&"b".into(), None);
        assert_eq!(sweeps.next(), Some(at(3)));
        assert_eq!(sweeps.due(at(3)).join(" "), "c");
        assert_eq!(sweeps.due(at(4)).join(" "), "c a");
        assert_eq!(sweeps.all().join(" "), "a c");
    }
}
