//! The tasks of a store, wired.
//!
//! Owns which part knows which. Decides nothing.

use std::sync::Arc;
use std::time::Duration;

use lifecycle::{ShutdownTrigger, Tasks};
use model::Version;
use store_disk::{SharedHistogram, SnapshotStore};
use tls::Dialer;
use tokio::sync::{Notify, mpsc, watch};

use super::{Inner, Store};
use crate::Raft;
use crate::corruption_check::Keeper;
use crate::corruption_check::digest;
use crate::corruption_check::repair::Healing;
use crate::corruption_check::rounds::Rounds;
use crate::election::follower_lease;
use crate::election::leader_liveness::{Pulse, Watch};
use crate::log::LogStore;
use crate::proposal::Proposer;
use crate::read_index::{self, Reads};
use crate::recovery;
use crate::state_machine::Published;
use crate::status::counters::Counting;
use crate::status::{RaftStatus, StatusTask};
use crate::transport::acks::Leadership;
use crate::transport::identity::MeshSeat;
use crate::transport::{Calls, Links, probes};

/// What the tasks of a store share.
pub(super) struct Parts {
    pub(super) version: Version,
    pub(super) peer_tls: Option<Dialer>,
    pub(super) log: LogStore,
    pub(super) end_rows: mpsc::Sender<()>,
    pub(super) raft: Raft,
    pub(super) seat: Arc<MeshSeat>,
    pub(super) links: Arc<Links>,
    pub(super) commit_times: SharedHistogram,
    pub(super) leadership: Arc<Leadership>,
    pub(super) snapshots: SnapshotStore,
    pub(super) published: Published,
    pub(super) keeper: Arc<Keeper>,
    pub(super) compare_every: Option<Duration>,
}

impl Parts {
    /// Starts the tasks.
    pub(super) fn wire(self, recovery: recovery::Recovery, tasks: Tasks) -> Store {
        let pulse = Arc::new(Pulse::new());
        let counting = Arc::new(Counting::default());
        let status_watch = self.watch_status(recovery, &pulse, &counting, &tasks);
        let compare = self.watch_soundness(&status_watch, &pulse, &tasks);
        self.watch_leader(&status_watch, &pulse, &tasks);
        let timings = self.links.timings;
        let Self {
            version,
            peer_tls,
            log,
            end_rows,
            raft,
            seat,
            links,
            commit_times,
            leadership,
            snapshots,
            published,
            keeper,
            compare_every: _,
        } = self;
        let (proposer, task) = Proposer::new(
            raft.clone(),
            status_watch.clone(),
            keeper.watch(),
            counting.clone(),
            timings.request,
        );
        tasks.spawn("proposer", task.run());
        let (reads, queued) = Reads::new(
            status_watch.clone(),
            keeper.watch(),
            published.applied.subscribe(),
            timings.request,
        );
        let rounds = read_index::Rounds {
            raft: raft.clone(),
            leadership,
            queued,
            counting: counting.clone(),
            deadline: timings.request,
        };
        tasks.spawn("read rounds", rounds.run());
        let inner = Arc::new(Inner {
            version,
            peer_tls,
            log,
            raft,
            seat,
            links,
            commit_times,
            pulse,
            snapshots,
            published,
            keeper,
            compare,
            status: status_watch,
            proposer,
            reads,
            counting,
            deadline: timings.request,
            hang_up: ShutdownTrigger::new().0,
            end_rows,
            tasks,
        });
        Store { inner }
    }

    /// Keeps the status up to date.
    fn watch_status(
        &self,
        recovery: recovery::Recovery,
        pulse: &Arc<Pulse>,
        counting: &Arc<Counting>,
        tasks: &Tasks,
    ) -> watch::Receiver<RaftStatus> {
        let initial = StatusTask::initial(&self.seat, recovery.clone());
        let (status, status_watch) = watch::channel(initial);
        let status_task = StatusTask {
            seat: self.seat.clone(),
            log: self.log.clone(),
            links: self.links.clone(),
            leadership: self.leadership.clone(),
            pulse: pulse.clone(),
            recovery,
            metrics: self.raft.metrics(),
            server: self.raft.server_metrics(),
            status,
            counting: counting.clone(),
            led_by: None,
            shown: None,
        };
        tasks.spawn("raft status", status_task.run());
        status_watch
    }

    /// Has this member take over from a leader that died.
    fn watch_leader(
        &self,
        status: &watch::Receiver<RaftStatus>,
        pulse: &Arc<Pulse>,
        tasks: &Tasks,
    ) {
        let lease = follower_lease::replace(self.raft.clone(), self.seat.node());
        tasks.spawn("follower lease", lease);
        tasks.spawn(
            "peer probes",
            probes::run(self.links.clone(), status.clone()),
        );
        let watch = Watch {
            me: self.seat.node(),
            raft: self.raft.clone(),
            pulse: pulse.clone(),
            links: self.links.clone(),
            log: self.log.clone(),
            timings: self.links.timings,
        };
        tasks.spawn("leader watch", watch.run());
    }

    /// Has the members compare their states, and heals this one. Returns what to ask for a
    /// comparison with.
    fn watch_soundness(
        &self,
        status: &watch::Receiver<RaftStatus>,
        pulse: &Arc<Pulse>,
        tasks: &Tasks,
    ) -> Arc<Notify> {
        let calls = Calls::new(self.links.clone());
        let digests = self.keeper.digests().clone();
        let digests = digest::follow(self.published.checkpoints.clone(), digests);
        tasks.spawn("state digests", digests);
        let compare = Arc::new(Notify::new());
        let rounds = Rounds {
            raft: self.raft.clone(),
            calls: calls.clone(),
            status: status.clone(),
            keeper: self.keeper.clone(),
            every: self.compare_every,
            asked: compare.clone(),
        };
        tasks.spawn("state comparison", rounds.run());
        let healing = Healing {
            raft: self.raft.clone(),
            calls,
            status: status.clone(),
            pulse: pulse.clone(),
            keeper: self.keeper.clone(),
            snapshots: self.snapshots.clone(),
            published: self.published.clone(),
            log: self.log.clone(),
        };
        tasks.spawn("healing", healing.run());
        compare
    }
}
