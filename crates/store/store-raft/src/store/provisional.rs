//! The leader's interface to [`crate::provisional`]. Each method takes the term that the caller leads.

use openraft::async_runtime::watch::WatchReceiver;

use super::Store;
use crate::types::LeaderId;

impl Store {
    /// Declares whether this leader acknowledges things that are not committed yet. Calls must not
    /// overlap.
    pub fn set_provisional(&self, term: u64, is_provisional: bool) {
        let leader = LeaderId {
            term,
            node_id: self.id(),
        };
        self.inner.links.provisional.set(leader, is_provisional);
    }

    /// Waits until a quorum knows this leader's last declaration, which may be never. Returns whether
    /// provisional acknowledgements may exist. Before the first declaration of a term, those are the
    /// ones of earlier leaders.
    pub async fn confirm_provisional(&self, term: u64) -> bool {
        let periods = &self.inner.links.provisional;
        let mark = periods.mark(LeaderId {
            term,
            node_id: self.id(),
        });
        // Fails only when Raft has stopped.
        let _ = self.raft().trigger().heartbeat().await;
        let members = self
            .raft()
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        !periods
            .confirmed(mark, members.membership().get_joint_config())
            .await
    }
}
