//! Wires up and spawns the store's background tasks.

use std::sync::Arc;
use std::time::Duration;

use lifecycle::{ShutdownTrigger, Tasks};
use model::Version;
use store_disk::{SharedHistogram, SnapshotStore};
use tls::Dialer;
use tokio::sync::{Notify, mpsc, watch};

use super::status_task::StatusTask;
use super::{Inner, Store};
use crate::corruption_check::repair::Repair;
use crate::corruption_check::rounds::CheckRounds;
use crate::corruption_check::{IntegrityMonitor, digest};
use crate::election::failover::Failover;
use crate::election::leader_liveness::LeaderLiveness;
use crate::election::{follower_lease, stalled_leader};
use crate::health::judge::Judge;
use crate::health::progress::Progress;
use crate::log::LogStore;
use crate::proposal::Proposer;
use crate::read_index::{self, Reads};
use crate::recovery;
use crate::state_machine::{Published, Raft};
use crate::status::RaftStatus;
use crate::status::counters::AtomicCounters;
use crate::transport::acks::LeaderAcks;
use crate::transport::identity::LocalIdentity;
use crate::transport::{Links, PeerClients, probes};

/// The components that the tasks are built from.
pub(super) struct Components {
    pub(super) version: Version,
    pub(super) peer_tls: Option<Dialer>,
    pub(super) log: LogStore,
    pub(super) stop_backend: mpsc::Sender<()>,
    pub(super) raft: Raft,
    pub(super) identity: Arc<LocalIdentity>,
    pub(super) links: Arc<Links>,
    pub(super) commit_times: SharedHistogram,
    pub(super) acks: Arc<LeaderAcks>,
    pub(super) snapshots: SnapshotStore,
    pub(super) published: Published,
    pub(super) monitor: Arc<IntegrityMonitor>,
    pub(super) corruption_check_interval: Option<Duration>,
}

impl Components {
    /// Spawns the tasks and returns the store.
    pub(super) fn start_tasks(self, recovery: recovery::Recovery, tasks: Tasks) -> Store {
        let liveness = Arc::new(LeaderLiveness::new());
        let counters = Arc::new(AtomicCounters::default());
        let status_watch = self.spawn_status(recovery, &liveness, &counters, &tasks);
        let check_trigger = self.spawn_corruption_check(&status_watch, &liveness, &tasks);
        self.spawn_election(&status_watch, &liveness, &tasks);
        let timings = self.links.timings;
        let Self {
            version,
            peer_tls,
            log,
            stop_backend: end_rows,
            raft,
            identity,
            links,
            commit_times,
            acks: leadership,
            snapshots: _,
            published,
            monitor,
            corruption_check_interval: _,
        } = self;
        let (proposer, task) = Proposer::new(
            raft.clone(),
            status_watch.clone(),
            monitor.watch(),
            counters.clone(),
            timings.request,
        );
        tasks.spawn("proposer", task.run());
        let (reads, queued) = Reads::new(
            status_watch.clone(),
            monitor.watch(),
            published.applied.subscribe(),
            timings.request,
        );
        let rounds = read_index::ReadIndexTask {
            raft: raft.clone(),
            acks: leadership,
            queued,
            counters: counters.clone(),
            timeout: timings.request,
        };
        tasks.spawn("read rounds", rounds.run());
        let inner = Arc::new(Inner {
            envelope_source: std::sync::OnceLock::new(),
            version,
            peer_tls,
            log,
            raft,
            identity,
            links,
            commit_times,
            liveness,
            published,
            monitor,
            check_trigger,
            status: status_watch,
            proposer,
            reads,
            counters,
            request_timeout: timings.request,
            close_streams: ShutdownTrigger::new().0,
            stop_backend: end_rows,
            tasks,
        });
        Store { inner }
    }

    /// Spawns the task that keeps the status up to date.
    fn spawn_status(
        &self,
        recovery: recovery::Recovery,
        liveness: &Arc<LeaderLiveness>,
        counters: &Arc<AtomicCounters>,
        tasks: &Tasks,
    ) -> watch::Receiver<RaftStatus> {
        let initial = StatusTask::initial(&self.identity, recovery.clone());
        let (status, status_watch) = watch::channel(initial);
        let status_task = StatusTask {
            identity: self.identity.clone(),
            log: self.log.clone(),
            links: self.links.clone(),
            acks: self.acks.clone(),
            liveness: liveness.clone(),
            recovery,
            metrics: self.raft.metrics(),
            server: self.raft.server_metrics(),
            status,
            counters: counters.clone(),
            integrity: self.monitor.watch(),
            evidence: self.links.evidence.peers.subscribe(),
            judge: Judge::default(),
            progress: Progress::default(),
            last_leader: None,
            last_vote: None,
            last_membership: None,
        };
        let probes = self
            .log
            .clone()
            .probe_while_idle(self.links.timings.request);
        tasks.spawn("disk probes", probes);
        let (log, raft) = (self.log.clone(), self.raft.clone());
        tasks.spawn("lost log", async move {
            log.lost().await;
            // Heartbeats and pre-votes do not touch the log, so an idle member would not notice.
            let _ = raft.shutdown().await;
            std::future::pending::<()>().await;
        });
        tasks.spawn("sightings", self.links.reversion.clone().keep_saving());
        tasks.spawn("raft status", status_task.run());
        status_watch
    }

    /// Spawns the tasks for the follower's lease, peer probes and failover.
    fn spawn_election(
        &self,
        status: &watch::Receiver<RaftStatus>,
        liveness: &Arc<LeaderLiveness>,
        tasks: &Tasks,
    ) {
        let lease = follower_lease::disable_builtin(self.raft.clone(), self.identity.node());
        tasks.spawn("follower lease", lease);
        tasks.spawn(
            "peer probes",
            probes::run(self.links.clone(), status.clone()),
        );
        let handover =
            stalled_leader::hand_over(self.raft.clone(), status.clone(), self.links.timings);
        tasks.spawn("leader handover", handover);
        let failover = Failover {
            me: self.identity.node(),
            raft: self.raft.clone(),
            liveness: liveness.clone(),
            links: self.links.clone(),
            log: self.log.clone(),
            timings: self.links.timings,
        };
        tasks.spawn("leader watch", failover.run());
    }

    /// Spawns the digest, check and repair tasks. Returns the trigger for an immediate check.
    fn spawn_corruption_check(
        &self,
        status: &watch::Receiver<RaftStatus>,
        liveness: &Arc<LeaderLiveness>,
        tasks: &Tasks,
    ) -> Arc<Notify> {
        let clients = PeerClients::new(self.links.clone());
        let digests = self.monitor.digests().clone();
        let digests = digest::run(self.published.checkpoints.clone(), digests);
        tasks.spawn("state digests", digests);
        let trigger = Arc::new(Notify::new());
        let rounds = CheckRounds {
            raft: self.raft.clone(),
            clients: clients.clone(),
            status: status.clone(),
            monitor: self.monitor.clone(),
            interval: self.corruption_check_interval,
            trigger: trigger.clone(),
        };
        tasks.spawn("state comparison", rounds.run());
        let repair = Repair {
            raft: self.raft.clone(),
            clients,
            status: status.clone(),
            liveness: liveness.clone(),
            monitor: self.monitor.clone(),
            snapshots: self.snapshots.clone(),
            published: self.published.clone(),
            log: self.log.clone(),
        };
        tasks.spawn("state repair", repair.run());
        trigger
    }
}
