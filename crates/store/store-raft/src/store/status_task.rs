//! The task that translates openraft's metrics into the store's [`RaftStatus`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::{SerdeInstantOf, WatchReceiverOf};
use openraft::{Instant, RaftMetrics, ServerState};
use tokio::sync::watch;

use crate::election::leader_liveness::LeaderLiveness;
use crate::health::clocks;
use crate::health::evidence::{PeerEvidence, unserved_voters, wall_clock};
use crate::health::judge::{Inputs, Judge};
use crate::health::progress::Progress;
use crate::log::LogStore;
use crate::recovery::Recovery;
use crate::status::counters::AtomicCounters;
use crate::status::integrity::Integrity;
use crate::status::stall::Stall;
use crate::status::{Leader, RaftStatus, Role, members};
use crate::transport::Links;
use crate::transport::acks::LeaderAcks;
use crate::transport::identity::LocalIdentity;
use crate::types::{LeaderId, StoredMembership, Types, VoteId};

/// How often time-dependent fields, such as the leader's liveness, are refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum delay of an update that does not change the role, term, leader or members. Every
/// write causes one, and waking this task for each would be wasteful.
const PROGRESS_DELAY: Duration = Duration::from_millis(20);

/// Keeps a [`RaftStatus`] up to date.
pub(crate) struct StatusTask {
    pub(crate) identity: Arc<LocalIdentity>,
    pub(crate) log: LogStore,
    pub(crate) links: Arc<Links>,
    pub(crate) acks: Arc<LeaderAcks>,
    pub(crate) liveness: Arc<LeaderLiveness>,
    pub(crate) recovery: Recovery,
    pub(crate) metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    /// The vote, the role and the membership.
    pub(crate) server: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    pub(crate) status: watch::Sender<RaftStatus>,
    pub(crate) counters: Arc<AtomicCounters>,
    pub(crate) integrity: watch::Receiver<Integrity>,
    pub(crate) evidence: watch::Receiver<BTreeMap<NodeId, PeerEvidence>>,
    pub(crate) judge: Judge,
    pub(crate) progress: Progress,
    /// The most recent known leader.
    pub(crate) last_leader: Option<NodeId>,
    /// The vote, the role and the membership in the last published status.
    pub(crate) last_vote: Option<(VoteId, ServerState)>,
    pub(crate) last_membership: Option<Arc<StoredMembership>>,
}

impl StatusTask {
    /// The status before the first update.
    pub(crate) fn initial(identity: &LocalIdentity, recovery: Recovery) -> RaftStatus {
        RaftStatus {
            role: Role::Learner,
            recovery,
            ..RaftStatus::not_open(identity.node(), identity.mesh())
        }
    }

    /// Runs until openraft's core stops, and then publishes the stop.
    pub(crate) async fn run(mut self) {
        while self.changed().await {
            self.publish();
        }
        self.publish();
        self.status.send_modify(|status| {
            status.role = Role::Stopped;
            status.leader = None;
            status.quorum = false;
        });
        (self.links.evidence.own)
            .send_modify(|own| (own.follows, own.verdicts) = (false, Vec::new()));
    }

    /// Waits for a change or the refresh interval. Returns whether openraft's core is still
    /// running.
    async fn changed(&mut self) -> bool {
        let progress = async {
            let changed = self.metrics.changed().await;
            tokio::time::sleep(PROGRESS_DELAY).await;
            changed.is_ok()
        };
        // On a follower these metrics also change with each call from the leader.
        let (published, membership) = (self.last_vote, &self.last_membership);
        let is_news = |it: &RaftServerMetrics<Types>| {
            Some((it.vote, it.state)) != published
                || !membership
                    .as_ref()
                    .is_some_and(|last| Arc::ptr_eq(last, &it.membership_config))
        };
        let news = async {
            while self.server.changed().await.is_ok() {
                if is_news(&self.server.borrow_watched()) {
                    return true;
                }
            }
            false
        };
        tokio::select! {
            is_running = news => is_running,
            is_running = progress => is_running,
            _ = self.evidence.changed() => true,
            () = tokio::time::sleep(REFRESH_INTERVAL) => true,
        }
    }

    fn publish(&mut self) {
        let metrics = self.metrics.borrow_and_update().clone();
        let membership = &metrics.membership_config;
        let same = self
            .last_membership
            .as_ref()
            .is_some_and(|shown| Arc::ptr_eq(shown, membership));
        self.last_membership = Some(membership.clone());
        self.last_vote = Some((metrics.vote, metrics.state));
        let leader = metrics.current_leader.or(self.last_leader);
        if leader != self.last_leader {
            self.last_leader = leader;
            self.counters.record_leader_change();
        }
        if !same || metrics.current_term != self.status.borrow().term {
            self.acks.set_members(
                metrics.current_term,
                membership.nodes().map(|(id, _)| *id).collect(),
            );
        }
        if !same {
            let recorded = membership.nodes();
            let recorded = recorded.map(|(id, info)| (*id, info.peer_addr.clone()));
            self.links.addresses.record(recorded.collect());
            let ids = membership.nodes().map(|(id, _)| *id);
            self.links.set_members(&ids.collect());
        }
        // A new leader has no quorum until its first responses, but has not lost one.
        let lost = metrics.last_quorum_acked.is_some() && !self.has_quorum(&metrics);
        self.acks
            .set_quorum_lost(lost.then_some(metrics.current_term));
        let mut next = self.translate(&metrics, &self.status.borrow());
        if !same {
            (next.voters, next.learners) = members(&metrics.membership_config);
        }
        if self.liveness.is_retired() && next.is_member() {
            // The entry that removed this node never reaches it.
            for members in [&mut next.voters, &mut next.learners] {
                *members = members
                    .iter()
                    .filter(|it| it.id != metrics.id)
                    .cloned()
                    .collect();
            }
        }
        // A snapshot from the leader ends after the log.
        let last = self.log.last_id().max(metrics.last_applied);
        self.links
            .reversion
            .observe(&next, last, self.log.durable().index());
        self.judge_progress(&mut next);
        self.judge_voters(&metrics, &mut next);
        next.misses_nothing = next.is_slow()
            && matches!(next.stall, None | Some(Stall::Disk))
            && metrics.cluster_committed <= metrics.local_committed;
        self.status.send_if_modified(|status| {
            let notify = !next.differs_only_in_progress(status);
            *status = next;
            notify
        });
    }

    fn judge_progress(&mut self, status: &mut RaftStatus) {
        let (limit, now) = (self.links.timings.request, tokio::time::Instant::now());
        let has_wrong_clock = status.role == Role::Leader
            && self.links.tls.is_some()
            && clocks::is_outvoted(status, &self.evidence.borrow(), wall_clock(), now);
        self.progress.compared_clocks(has_wrong_clock, now);
        let failing = unserved_voters(status, &self.evidence.borrow());
        self.progress.was_probed(status, failing, now);
        status.stall = self
            .progress
            .stall(status, self.log.busy_since(), limit, now);
        let is_stalled = &self.links.evidence.is_stalled;
        match (
            is_stalled.swap(status.stall.is_some(), Ordering::Relaxed),
            status.stall,
        ) {
            (false, Some(stall)) => tracing::warn!("{stall}"),
            (true, None) => tracing::info!("the store is making progress again"),
            _ => {}
        }
    }

    fn judge_voters(&mut self, metrics: &RaftMetrics<Types>, status: &mut RaftStatus) {
        let acks = metrics.heartbeat.iter().flatten();
        let first_commit = *self.liveness.first_commit().borrow();
        let is_corrupt = self.integrity.borrow().corruption.is_some();
        let peers = self.evidence.borrow_and_update();
        let inputs = Inputs {
            status,
            peers: &peers,
            ack_ages: acks
                .filter_map(|(id, at)| Some((*id, at.as_ref()?.elapsed())))
                .collect(),
            has_caught_up: first_commit.is_some_and(|index| status.last_log >= index),
            is_corrupt,
            timings: self.links.timings,
            now: tokio::time::Instant::now(),
        };
        let (problems, observation) = self.judge.judge(&inputs);
        status.cut_off = inputs.cut_off(&problems);
        status.unhealthy = problems;
        drop(peers);
        let unreachable = observation.unreachable.len();
        self.progress
            .probed(status, unreachable, tokio::time::Instant::now());
        let membership = metrics.membership_config.log_id().map_or(0, |id| id.index);
        status.due = self.judge.recently_committed().max(membership);
        (self.links.evidence.own)
            .send_if_modified(|own| std::mem::replace(own, observation) != *own);
    }

    fn translate(&self, metrics: &RaftMetrics<Types>, last: &RaftStatus) -> RaftStatus {
        let role = match (&metrics.running_state, metrics.state) {
            (Err(_), _) | (_, ServerState::Shutdown) => Role::Stopped,
            _ if self.liveness.is_retired() => Role::Learner,
            (_, ServerState::Leader) => Role::Leader,
            (_, ServerState::Candidate) => Role::Candidate,
            (_, ServerState::Follower) => Role::Follower,
            (_, ServerState::Learner) => Role::Learner,
        };
        let membership = &metrics.membership_config;
        let (heard, quorum) = match role {
            Role::Leader => (true, self.has_quorum(metrics)),
            Role::Follower | Role::Learner => match self.live_leader(metrics) {
                Some(leader) => (true, !self.liveness.lacks_quorum(leader)),
                None => (false, false),
            },
            Role::Candidate | Role::Stopped => (false, false),
        };
        let leader = metrics.current_leader.filter(|_| heard).and_then(|id| {
            let info = membership.get_node(&id)?;
            let current = self.links.addresses.of(id);
            Some(Leader {
                id,
                peer_addr: current.unwrap_or_else(|| info.peer_addr.clone()),
            })
        });
        let responses = metrics.heartbeat.iter().flatten();
        let responsive = responses.filter(|(id, acked_at)| {
            let recent =
                |at: &SerdeInstantOf<Types>| at.elapsed() < self.links.timings.election_min;
            **id != metrics.id && acked_at.as_ref().is_some_and(recent)
        });
        let mut status = RaftStatus {
            id: metrics.id,
            mesh_id: self.identity.mesh(),
            role,
            leader,
            quorum,
            term: metrics.current_term,
            voters: last.voters.clone(),
            joint: membership.membership().get_joint_config().len() > 1,
            learners: last.learners.clone(),
            responsive: responsive.map(|(id, _)| *id).collect(),
            fatal: self.fatal(metrics).or_else(|| last.fatal.clone()),
            recovery: self.recovery.clone(),
            ..RaftStatus::not_open(metrics.id, None)
        };
        status.progress(metrics);
        status
    }

    fn fatal(&self, metrics: &RaftMetrics<Types>) -> Option<String> {
        let fatal = metrics.running_state.as_ref().err()?;
        if matches!(fatal, openraft::errors::Fatal::Stopped) && !self.log.is_lost() {
            return None;
        }
        // Prefer the log's error, which includes a remedy.
        let log = self.log.failure().map(|error| error.to_string());
        Some(log.unwrap_or_else(|| fatal.to_string()))
    }

    /// The leader, if it has made contact within the election timeout.
    fn live_leader(&self, metrics: &RaftMetrics<Types>) -> Option<LeaderId> {
        let leader = LeaderId {
            term: metrics.current_term,
            node_id: metrics.current_leader?,
        };
        let silence = self.liveness.silence(leader)?;
        (silence < self.links.timings.election_min).then_some(leader)
    }

    fn has_quorum(&self, metrics: &RaftMetrics<Types>) -> bool {
        let is_sole_voter = metrics.membership_config.voter_ids().count() <= 1;
        let acked = metrics.last_quorum_acked.as_ref();
        is_sole_voter
            || acked.is_some_and(|acked| acked.elapsed() < self.links.timings.election_max)
    }
}
