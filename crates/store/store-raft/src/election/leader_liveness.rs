//! Tracks when this node last heard from its leader, and whether it may campaign.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::types::LeaderId;

/// What this process has heard from leaders. The leader recorded on disk does not count, as it may
/// be stale.
pub(crate) struct LeaderLiveness {
    last_contact: Mutex<Option<(LeaderId, Instant)>>,
    /// The leader whose last heartbeat reported that it has lost its quorum.
    without_quorum: Mutex<Option<LeaderId>>,
    disconnected: Notify,
    /// This node was removed from the store cluster, and never campaigns again.
    retired: AtomicBool,
    /// This node is a member, but must not become leader for now.
    suspended: AtomicBool,
    /// The commit index reported by the first leader that made contact.
    first_commit: watch::Sender<Option<u64>>,
}

impl LeaderLiveness {
    pub(crate) fn new() -> Self {
        Self {
            last_contact: Mutex::new(None),
            without_quorum: Mutex::new(None),
            disconnected: Notify::new(),
            retired: AtomicBool::new(false),
            suspended: AtomicBool::new(false),
            first_commit: watch::Sender::new(None),
        }
    }

    /// Records a leader's commit index. Only the first is kept.
    pub(crate) fn record_commit(&self, index: u64) {
        if self.first_commit.borrow().is_none() {
            self.first_commit.send_replace(Some(index));
        }
    }

    /// The commit index reported by the first leader that this process heard from.
    pub(crate) fn first_commit(&self) -> watch::Receiver<Option<u64>> {
        self.first_commit.subscribe()
    }

    /// Records contact from a leader, unless it has already been superseded.
    pub(crate) fn record_contact(&self, leader: LeaderId) {
        let mut last_contact = self.last_contact.lock();
        if last_contact.is_none_or(|(newest, _)| newest <= leader) {
            *last_contact = Some((leader, Instant::now()));
        }
    }

    /// Records whether a leader's heartbeat reported the loss of its quorum.
    pub(crate) fn report_quorum(&self, leader: LeaderId, lost: bool) {
        let mut without = self.without_quorum.lock();
        if without.is_none_or(|newest| newest <= leader) {
            *without = lost.then_some(leader);
        }
    }

    /// Whether this leader's last heartbeat reported the loss of its quorum.
    pub(crate) fn lacks_quorum(&self, leader: LeaderId) -> bool {
        *self.without_quorum.lock() == Some(leader)
    }

    /// Signals that a connection from the leader was lost.
    pub(crate) fn connection_broke(&self) {
        self.disconnected.notify_one();
    }

    /// Waits until a connection from the leader is lost.
    pub(super) async fn disconnected(&self) {
        self.disconnected.notified().await;
    }

    /// Permanently stops this node from taking over leadership.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    /// Temporarily stops this node from taking over leadership, or allows it again.
    pub(crate) fn set_suspended(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Relaxed);
    }

    pub(super) fn may_lead(&self) -> bool {
        !self.is_retired() && !self.suspended.load(Ordering::Relaxed)
    }

    /// The time since `leader` made contact, or `None` if it never did or a newer leader has since.
    pub(crate) fn silence(&self, leader: LeaderId) -> Option<Duration> {
        let last_contact = *self.last_contact.lock();
        last_contact
            .filter(|(newest, _)| *newest == leader)
            .map(|(_, at)| at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use model::NodeId;

    use super::*;

    #[test]
    fn keeps_the_first_reported_commit_index() {
        let liveness = LeaderLiveness::new();
        assert_eq!(*liveness.first_commit().borrow(), None);
        liveness.record_commit(7);
        liveness.record_commit(9);
        assert_eq!(*liveness.first_commit().borrow(), Some(7));
    }

    const fn leader(term: u64, id: u64) -> LeaderId {
        LeaderId {
            term,
            node_id: NodeId(id),
        }
    }

    #[test]
    fn tracks_only_the_newest_leader() {
        let liveness = LeaderLiveness::new();
        // After a start, no leader is known, whatever is on disk.
        assert_eq!(liveness.silence(leader(3, 1)), None);
        liveness.record_contact(leader(3, 1));
        assert!(liveness.silence(leader(3, 1)).is_some());
        assert_eq!(liveness.silence(leader(4, 1)), None, "it never led term 4");
        liveness.record_contact(leader(4, 2));
        assert_eq!(liveness.silence(leader(3, 1)), None);
        // A deposed leader that has not noticed keeps sending.
        liveness.record_contact(leader(3, 1));
        assert_eq!(liveness.silence(leader(3, 1)), None);
        assert!(liveness.silence(leader(4, 2)).is_some());
    }
}
