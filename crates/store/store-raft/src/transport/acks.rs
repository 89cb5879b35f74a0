//! Tracks followers' acknowledgements, to confirm leadership for linearizable reads.
//!
//! For each member, this records when its latest acknowledged request was sent. openraft tracks
//! that too, but it credits one response to every request that ends at the same entry. With several
//! in flight, a request that the member has not seen would count, and a late response could pass
//! for a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use model::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::is_quorum;

/// Metadata on the heartbeats of a leader that has lost its quorum.
pub(crate) const NO_QUORUM_KEY: &str = "skein-no-quorum";

/// A member's latest acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ack {
    /// The leader's term when it sent the request.
    term: u64,
    /// When the request was sent. The member responded after that.
    sent_at: Instant,
}

/// The acknowledgements that this node has received as leader.
#[derive(Debug, Default)]
pub(crate) struct LeaderAcks {
    acks: watch::Sender<BTreeMap<NodeId, Ack>>,
    /// The term in which this node is leader without a quorum, or 0 for none.
    quorum_lost_in: AtomicU64,
    /// The current term and members.
    members: watch::Sender<(u64, BTreeSet<NodeId>)>,
}

impl LeaderAcks {
    pub(crate) fn set_members(&self, term: u64, members: BTreeSet<NodeId>) {
        self.members.send_replace((term, members));
    }

    /// Resolves when `term` is over, or `member` is removed.
    pub(crate) async fn obsolete(&self, member: NodeId, term: u64) {
        // Replication to a new member starts a moment before the status has it.
        let (mut receiver, mut was_member) = (self.members.subscribe(), false);
        let is_over = receiver.wait_for(|(current, members)| {
            was_member |= members.contains(&member);
            *current > term || (was_member && !members.contains(&member))
        });
        is_over.await.expect("`self` holds the sender");
    }

    /// Records the term in which this node still leads but has lost its quorum, if there is one.
    pub(crate) fn set_quorum_lost(&self, term: Option<u64>) {
        self.quorum_lost_in
            .store(term.unwrap_or(0), Ordering::Relaxed);
    }

    /// Whether this node has lost its quorum as the leader of `term`.
    pub(crate) fn has_lost_quorum(&self, term: u64) -> bool {
        self.quorum_lost_in.load(Ordering::Relaxed) == term
    }

    /// Records that `member` accepted this node as the leader of `term`, in a request sent at
    /// `sent_at`.
    pub(crate) fn record_ack(&self, member: NodeId, term: u64, sent_at: Instant) {
        let ack = Ack { term, sent_at };
        self.acks.send_modify(|acks| {
            let newest = acks.entry(member).or_insert(ack);
            *newest = ack.max(*newest);
        });
    }

    /// Whether `member` has ever accepted this node as the leader of `term`.
    pub(crate) fn has_followed(&self, member: NodeId, term: u64) -> bool {
        self.acks
            .borrow()
            .get(&member)
            .is_some_and(|ack| ack.term == term)
    }

    /// Waits until a quorum of each voter set has accepted `me` as the leader of `term` in a
    /// request sent at or after `since`. No other node can have led a later term before then.
    pub(crate) async fn confirmed(
        &self,
        me: NodeId,
        voters: &[BTreeSet<NodeId>],
        term: u64,
        since: Instant,
    ) {
        let mut receiver = self.acks.subscribe();
        let confirmed = receiver.wait_for(|acks| {
            is_quorum(voters, |id| {
                id == me
                    || acks
                        .get(&id)
                        .is_some_and(|ack| ack.term == term && ack.sent_at >= since)
            })
        });
        confirmed.await.expect("`self` holds the sender");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn requires_recent_acks_in_this_term_from_old_and_new_quorums() {
        let acks = LeaderAcks::default();
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let (before, since) = (Instant::now(), Instant::now() + Duration::from_millis(1));
        let confirmed = |voters: &[BTreeSet<NodeId>]| {
            let confirmed = acks.confirmed(NodeId(1), voters, 7, since);
            confirmed.now_or_never().is_some()
        };
        let (old, both) = ([ids(&[1, 2, 3])], [ids(&[1, 2, 3]), ids(&[1, 4, 5])]);
        assert!(confirmed(&[ids(&[1])]), "a sole voter");
        acks.record_ack(NodeId(2), 7, before);
        acks.record_ack(NodeId(3), 6, since);
        assert!(
            !confirmed(&old),
            "one ack is too old, and one is from another term"
        );
        acks.record_ack(NodeId(3), 7, since);
        // An older ack that arrives late changes nothing.
        acks.record_ack(NodeId(3), 7, before);
        assert!(confirmed(&old));
        assert!(!confirmed(&both));
        acks.record_ack(NodeId(4), 7, since);
        assert!(confirmed(&both));
        // A leader that is no longer a voter does not count itself.
        assert!(!confirmed(&[ids(&[2, 3, 5])]) && confirmed(&[ids(&[3, 4, 5])]));
    }
}
