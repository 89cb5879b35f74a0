//! Whether the leader still lives, as far as this node can tell.
//!
//! Owns the time of the leader's last call and the watch for its sudden death. A killed process is
//! seen at once: its connections are reset and its port refuses new ones. openraft alone would wait
//! for an election timeout. Never acts on silence alone: a host that vanished answers nothing, and
//! the election timeout decides.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use model::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::Raft;
use crate::config::timings::Timings;
use crate::log::LogStore;
use crate::transport::Links;
use crate::types::{LeaderId, VoteId};

/// For so long heirs of a dead leader stand again; openraft's own elections come before.
const HEARTBEATS_CONTESTED: u32 = 30;

/// When which leader was last heard of, by this process: what a disk tells of a leader is old.
pub(crate) struct LeaderLiveness {
    last_contact: Mutex<Option<(LeaderId, Instant)>>,
    /// The leader whose last heartbeat reported that it has lost its quorum.
    without_quorum: Mutex<Option<LeaderId>>,
    disconnected: Notify,
    /// This node is no member any more: it stands for nothing.
    retired: AtomicBool,
    /// It is a member that must not lead now.
    suspended: AtomicBool,
    /// Up to which entry the first leader that called had committed by then.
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

    /// A leader told up to which entry it has committed. Only the first one's word is kept.
    pub(crate) fn record_commit(&self, index: u64) {
        if self.first_commit.borrow().is_none() {
            self.first_commit.send_replace(Some(index));
        }
    }

    /// Up to which entry the first leader that this process heard had committed by then.
    pub(crate) fn first_commit(&self) -> watch::Receiver<Option<u64>> {
        self.first_commit.subscribe()
    }

    /// A leader called. The call of one that was succeeded meanwhile is no sign of life.
    pub(crate) fn record_contact(&self, leader: LeaderId) {
        let mut last_contact = self
            .last_contact
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if last_contact.is_none_or(|(newest, _)| newest <= leader) {
            *last_contact = Some((leader, Instant::now()));
        }
    }

    /// Records whether a leader's heartbeat reported the loss of its quorum.
    pub(crate) fn report_quorum(&self, leader: LeaderId, lost: bool) {
        let mut without = self
            .without_quorum
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if without.is_none_or(|newest| newest <= leader) {
            *without = lost.then_some(leader);
        }
    }

    /// Whether this leader's last heartbeat reported the loss of its quorum.
    pub(crate) fn lacks_quorum(&self, leader: LeaderId) -> bool {
        *self
            .without_quorum
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            == Some(leader)
    }

    /// A connection from the leader broke.
    pub(crate) fn connection_broke(&self) {
        self.disconnected.notify_one();
    }

    /// From now on this node takes over from nobody.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }

    /// Whether this node is to take over from nobody, ever again.
    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    /// Whether this node is to take over from nobody for now.
    pub(crate) fn set_suspended(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Relaxed);
    }

    fn may_lead(&self) -> bool {
        !self.is_retired() && !self.suspended.load(Ordering::Relaxed)
    }

    /// How long ago this leader called. `None` if it never did, or if another one did since.
    pub(crate) fn silence(&self, leader: LeaderId) -> Option<Duration> {
        let last_contact = *self
            .last_contact
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        last_contact
            .filter(|(newest, _)| *newest == leader)
            .map(|(_, at)| at.elapsed())
    }
}

/// A leader that this node follows.
struct FollowedLeader {
    vote: VoteId,
    peer_addr: String,
    /// How long ago it called.
    silence: Duration,
    /// Places in the line of those who may succeed: 0 goes first.
    rank: u32,
}

/// Takes over from a leader whose process died.
pub(crate) struct Failover {
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(crate) liveness: Arc<LeaderLiveness>,
    pub(crate) links: Arc<Links>,
    pub(crate) log: LogStore,
    pub(crate) timings: Timings,
}

impl Failover {
    /// Runs until its task is aborted.
    pub(crate) async fn run(self) {
        // Heartbeats that fail to come are a reason to look, three of them.
        let suspect_after = self.timings.heartbeat * 3;
        // This node's place in line, and until when to look after a succession.
        let (mut rank, mut contested_until) = (0, Instant::now());
        loop {
            let broke = tokio::select! {
                () = self.liveness.disconnected.notified() => true,
                () = tokio::time::sleep(self.timings.heartbeat) => false,
            };
            if let Some(leader) = self.followed()
                && (broke || leader.silence >= suspect_after)
                && self.is_dead(&leader.peer_addr).await
            {
                rank = leader.rank;
                self.take_over(leader).await;
                contested_until = Instant::now() + self.timings.heartbeat * HEARTBEATS_CONTESTED;
            } else if Instant::now() < contested_until {
                self.retry_election(rank).await;
            }
        }
    }

    /// The leader, if this process heard it and is one of those who could take its place. A node
    /// that has just started finds an old leader on its disk, and must wait like everybody else.
    fn followed(&self) -> Option<FollowedLeader> {
        if !self.liveness.may_lead() {
            return None;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != self.me)?;
        let silence = self.liveness.silence(metrics.vote.leader_id);
        let silence = silence.filter(|_| metrics.vote.leader_id.node_id == leader)?;
        let membership = &metrics.membership_config;
        let mut successors: BTreeSet<NodeId> = membership.voter_ids().collect();
        successors.remove(&leader);
        let rank = successors.iter().position(|id| *id == self.me)?;
        let recorded = membership.get_node(&leader)?.peer_addr.clone();
        Some(FollowedLeader {
            vote: metrics.vote,
            peer_addr: self.links.addresses.of(leader).unwrap_or(recorded),
            silence,
            rank: u32::try_from(rank).unwrap_or(u32::MAX),
        })
    }

    /// Whether nothing listens where the leader did, on a host that answers.
    async fn is_dead(&self, peer_addr: &str) -> bool {
        let connect = TcpStream::connect(peer_addr);
        let connected = tokio::time::timeout(self.timings.election_min / 2, connect).await;
        matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
    }

    /// Stands for election as if the dead leader had handed over: voters then do not wait for its
    /// lease. That is safe, because only ReadIndex reads rely on leadership, never a lease; and it
    /// is no worse than any election if the leader should live after all. One heir after the other,
    /// so that votes do not split.
    async fn take_over(&self, dead: FollowedLeader) {
        // More than a heartbeat's silence, too: one whose port only refuses us still leads.
        let delay =
            self.timings.heartbeat * 3 / 2 + self.timings.heartbeat.saturating_mul(dead.rank);
        tokio::time::sleep(delay.saturating_sub(dead.silence)).await;
        let Some(now) = self.followed() else { return };
        let made_contact = now.silence < delay;
        if made_contact || now.vote != dead.vote || !self.is_dead(&dead.peer_addr).await {
            return;
        }
        tracing::info!(leader = %dead.vote.leader_id.node_id, "the leader's process is gone: standing for election");
        let request = TransferLeaderRequest::new(dead.vote, self.me, None);
        match self.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "not standing for election after all"),
            Err(fatal) => tracing::debug!(%fatal, "not standing for election: raft stopped"),
        }
        // Time for the election before looking again.
        tokio::time::sleep(self.timings.heartbeat).await;
    }

    /// Where heirs stood at once and none has won, stands again. An heir that lacks entries may have
    /// spoiled the term for the one that has them. This time the others are asked first whether they
    /// would agree, so whoever cannot win disturbs nobody.
    async fn retry_election(&self, rank: u32) {
        let newest = || self.raft.metrics().borrow_watched().vote;
        let split = newest();
        if split.committed {
            return;
        }
        // An election may be in progress. Each of its steps takes an fsync and a round trip, and
        // another campaign would abort it.
        let step = self.log.vote_time() + self.links.slowest_round_trip();
        tokio::time::sleep(self.timings.heartbeat.saturating_mul(rank + 1) + step * 2).await;
        if newest() == split && !self.links.awaits_votes() && self.liveness.may_lead() {
            tracing::debug!(
                term = split.leader_id.term,
                "no heir has won: asking for votes again"
            );
            // Fails only when raft has stopped.
            let _ = self.raft.trigger().elect(true).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_word_on_what_is_committed_stands() {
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
    fn only_the_newest_leader_that_called_is_heard_of() {
        let liveness = LeaderLiveness::new();
        // As after a start, whatever the disk says.
        assert_eq!(liveness.silence(leader(3, 1)), None);
        liveness.record_contact(leader(3, 1));
        assert!(liveness.silence(leader(3, 1)).is_some());
        assert_eq!(liveness.silence(leader(4, 1)), None, "it never led term 4");
        liveness.record_contact(leader(4, 2));
        assert_eq!(liveness.silence(leader(3, 1)), None);
        // One that does not know yet goes on calling.
        liveness.record_contact(leader(3, 1));
        assert_eq!(liveness.silence(leader(3, 1)), None);
        assert!(liveness.silence(leader(4, 2)).is_some());
    }
}
