//! Fast failover after the leader's process dies.
//!
//! A killed process is detected immediately: its connections are reset and its port refuses new
//! ones, whereas openraft alone would wait for an election timeout. Silence alone triggers nothing
//! here. If the leader's host has vanished, the election timeout applies.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::leader_liveness::LeaderLiveness;
use crate::config::timings::Timings;
use crate::log::LogStore;
use crate::state_machine::Raft;
use crate::transport::Links;
use crate::types::VoteId;

/// For how many heartbeat intervals after a leader's death the election is retried here. openraft's
/// own election timeout applies after that.
const HEARTBEATS_CONTESTED: u32 = 30;

/// The leader that this node follows.
struct FollowedLeader {
    vote: VoteId,
    peer_addr: String,
    /// The time since it last made contact.
    silence: Duration,
    /// This node's position among the possible successors. Rank 0 campaigns first.
    rank: u32,
}

/// The task that takes over from a leader whose process has died.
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
        // Probe the leader after three missed heartbeats.
        let suspect_after = self.timings.heartbeat * 3;
        // This node's rank, and until when to retry an unresolved election.
        let (mut rank, mut contested_until) = (0, Instant::now());
        loop {
            let broke = tokio::select! {
                () = self.liveness.disconnected() => true,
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

    /// The leader, if this process has heard from it and could succeed it. A node that has just
    /// started only knows a stale leader from its disk, and must wait for the election timeout.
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

    /// Whether the leader's host is up but refuses connections to its peer port.
    async fn is_dead(&self, peer_addr: &str) -> bool {
        let connect = async {
            match host::simulated() {
                Some(machine) => machine.connect(peer_addr).await.map(drop),
                None => TcpStream::connect(peer_addr).await.map(drop),
            }
        };
        let connected = tokio::time::timeout(self.timings.election_min / 2, connect).await;
        matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
    }

    /// Campaigns as if the dead leader had transferred leadership, so that voters do not wait for
    /// its lease. This is safe because reads use ReadIndex and never a lease, and if the leader is
    /// alive after all, it is just another election. Successors go in rank order to avoid split
    /// votes.
    async fn take_over(&self, dead: FollowedLeader) {
        // Also require more than one heartbeat interval of silence: a leader that only refuses new
        // connections is still the leader.
        let delay =
            self.timings.heartbeat * 3 / 2 + self.timings.heartbeat.saturating_mul(dead.rank);
        tokio::time::sleep(delay.saturating_sub(dead.silence)).await;
        let Some(now) = self.followed() else { return };
        let made_contact = now.silence < delay;
        if made_contact || now.vote != dead.vote || !self.is_dead(&dead.peer_addr).await {
            return;
        }
        tracing::info!(leader = %dead.vote.leader_id.node_id, "the leader's process is gone; starting an election");
        let request = TransferLeaderRequest::new(dead.vote, self.me, None);
        match self.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cancelled the election"),
            Err(error) => tracing::debug!(%error, "cancelled the election: raft has stopped"),
        }
        // Let the election finish before checking again.
        tokio::time::sleep(self.timings.heartbeat).await;
    }

    /// Campaigns again if successors campaigned at once and none won. One with a shorter log may
    /// have taken the term from one with a complete log. This attempt uses pre-vote, so a member
    /// that cannot win disrupts nothing.
    async fn retry_election(&self, rank: u32) {
        let newest = || self.raft.metrics().borrow_watched().vote;
        let split = newest();
        if split.committed {
            return;
        }
        // An election may be in progress. Each of its steps takes an fsync and a round trip, and
        // another campaign would abort it.
        let step = self.links.slowest_round_trip();
        tokio::time::sleep(self.timings.heartbeat.saturating_mul(rank + 1) + step * 2).await;
        let is_in_progress = self.log.election.is_in_progress() || self.links.awaits_votes();
        if newest() == split && !is_in_progress && self.liveness.may_lead() {
            tracing::debug!(
                term = split.leader_id.term,
                "no successor won the election; campaigning again"
            );
            // Fails only when raft has stopped.
            let _ = self.raft.trigger().elect(true).await;
        }
    }
}
