//! Since when this node is known to lead: what the members' answers to its appends say of that.
//!
//! Owns when the request of each member's newest answer was sent. openraft keeps such times, too, but takes one answer
//! for that to every request which ends at the same entry. With several on their way, one that a member has not seen
//! yet would count, and an answer that was late could pass for a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use model::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

/// Metadata on the heartbeats of a leader that has lost its quorum. Skein 0.1 ignores it.
pub(crate) const NO_QUORUM_KEY: &str = "skein-no-quorum";

/// The newest answer of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ack {
    /// The leader's term, when it asked.
    term: u64,
    /// When it asked: the member answered after that.
    sent_at: Instant,
}

/// The answers to one node.
#[derive(Debug, Default)]
pub(crate) struct LeaderAcks {
    acks: watch::Sender<BTreeMap<NodeId, Ack>>,
    /// The term that this node leads without a quorum; 0 for none.
    quorum_lost_in: AtomicU64,
}

impl LeaderAcks {
    /// Records the term in which this node still leads but has lost its quorum, if there is one.
    pub(crate) fn set_quorum_lost(&self, term: Option<u64>) {
        self.quorum_lost_in
            .store(term.unwrap_or(0), Ordering::Relaxed);
    }

    /// Whether this node has lost its quorum as the leader of `term`.
    pub(crate) fn has_lost_quorum(&self, term: u64) -> bool {
        self.quorum_lost_in.load(Ordering::Relaxed) == term
    }

    /// Hears that a member took this node for the leader of `term`, when it answered a request of that time.
    pub(crate) fn record_ack(&self, member: NodeId, term: u64, sent_at: Instant) {
        let ack = Ack { term, sent_at };
        self.acks.send_modify(|acks| {
            let newest = acks.entry(member).or_insert(ack);
            *newest = ack.max(*newest);
        });
    }

    /// Waits until a quorum of each of these sets of voters took node `me` for the leader of `term`, at a time after
    /// `since`. Nobody else can have led a later term before that.
    pub(crate) async fn confirmed(
        &self,
        me: NodeId,
        voters: &[BTreeSet<NodeId>],
        term: u64,
        since: Instant,
    ) {
        let mut receiver = self.acks.subscribe();
        let confirmed = receiver.wait_for(|acks| {
            let follows = |id: &NodeId| {
                let ack = acks.get(id);
                *id == me || ack.is_some_and(|it| it.term == term && it.sent_at >= since)
            };
            let agree = |voters: &BTreeSet<NodeId>| {
                2 * voters.iter().filter(|id| follows(id)).count() > voters.len()
            };
            voters.iter().all(agree)
        });
        confirmed.await.expect("its sender is here");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_quorum_of_old_and_new_voters_has_to_answer_in_this_term_and_since_then() {
        let acks = LeaderAcks::default();
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let (before, since) = (Instant::now(), Instant::now() + Duration::from_millis(1));
        let confirmed = |voters: &[BTreeSet<NodeId>]| {
            let confirmed = acks.confirmed(NodeId(1), voters, 7, since);
            confirmed.now_or_never().is_some()
        };
        let (old, both) = ([ids(&[1, 2, 3])], [ids(&[1, 2, 3]), ids(&[1, 4, 5])]);
        assert!(confirmed(&[ids(&[1])]), "who votes alone");
        acks.record_ack(NodeId(2), 7, before);
        acks.record_ack(NodeId(3), 6, since);
        assert!(!confirmed(&old), "one is old, one of another term");
        acks.record_ack(NodeId(3), 7, since);
        // An older one that comes late changes nothing.
        acks.record_ack(NodeId(3), 7, before);
        assert!(confirmed(&old));
        assert!(!confirmed(&both));
        acks.record_ack(NodeId(4), 7, since);
        assert!(confirmed(&both));
        // A leader that votes no more does not count itself.
        assert!(!confirmed(&[ids(&[2, 3, 5])]) && confirmed(&[ids(&[3, 4, 5])]));
    }
}
