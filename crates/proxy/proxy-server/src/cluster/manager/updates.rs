//! Announces which clusters have a new endpoint set.
//!
//! A bounded log lets subscribers refresh only the changed clusters. A subscriber that falls behind
//! the log refreshes all of them.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::watch;

/// The length of the log. It is of the order of the clusters in a large config, so refreshing all
/// of them costs no more than the missed updates would have.
const RECENT_MAX: usize = 16 * 1024;

/// The log of recent updates.
#[derive(Debug, Default)]
pub(crate) struct UpdateLog {
    count: u64,
    /// The keys of the most recently updated clusters, oldest first.
    recent: VecDeque<Arc<str>>,
}

impl UpdateLog {
    /// Appends an update.
    pub(crate) fn add(&mut self, key: Arc<str>) {
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(key);
        self.count += 1;
    }

    /// The updates after the first `seen`, or `None` if the log no longer has all of them.
    fn since(&self, seen: u64) -> Option<Vec<Arc<str>>> {
        let missed = usize::try_from(self.count.saturating_sub(seen)).ok()?;
        let from = self.recent.len().checked_sub(missed)?;
        Some(self.recent.range(from..).cloned().collect())
    }
}

/// A subscription to changes of the clusters' endpoints or of their eligibility.
#[derive(Debug, Clone)]
pub struct ClusterUpdates {
    log: watch::Receiver<UpdateLog>,
    seen: u64,
}

impl ClusterUpdates {
    pub(crate) fn new(log: watch::Receiver<UpdateLog>) -> Self {
        Self { log, seen: 0 }
    }

    /// Waits for an update. Returns false if the cluster manager has stopped.
    pub async fn changed(&mut self) -> bool {
        self.log.changed().await.is_ok()
    }

    /// The keys of the clusters updated since the last call, or `None` if too many updates were
    /// missed.
    pub fn take(&mut self) -> Option<Vec<Arc<str>>> {
        let log = self.log.borrow_and_update();
        let since = log.since(self.seen);
        self.seen = log.count;
        since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivers_each_update_once_and_reports_an_overrun() {
        let sender = watch::Sender::new(UpdateLog::default());
        let mut moves = ClusterUpdates::new(sender.subscribe());
        let add = |key: &str| sender.send_modify(|log| log.add(key.into()));
        let taken = |moves: &mut ClusterUpdates| moves.take().map(|keys| keys.join(" "));
        assert_eq!(taken(&mut moves).as_deref(), Some(""));
        add("a");
        add("b");
        assert_eq!(taken(&mut moves).as_deref(), Some("a b"));
        assert_eq!(taken(&mut moves).as_deref(), Some(""));
        for _ in 0..RECENT_MAX {
            add("c");
        }
        assert_eq!(moves.clone().take().unwrap().len(), RECENT_MAX);
        add("d");
        assert_eq!(moves.take(), None);
        assert_eq!(taken(&mut moves).as_deref(), Some(""));
    }
}
