//! One node's replicated store, from its data directory to its API.
//!
//! Owns the start, the wiring of the parts and the stop. Never serves a port: the peer service is
//! handed out.

mod metrics;
mod tasks;

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lifecycle::{ShutdownTrigger, TaskFailure, Tasks};
use model::{MeshId, NodeId, Version};
use openraft::async_runtime::watch::WatchReceiver;
use store_api::skeinpb::raft_server::RaftServer;
use store_disk::{DataDir, SharedHistogram, SnapshotStore, Wal, WalError};
use store_mvcc::{Image, Outcome, Proposal};
use tls::Dialer;
use tokio::sync::{Notify, mpsc, watch};

use self::tasks::Components;
use crate::Raft;
use crate::backend::BackendTask;
use crate::config::StoreConfig;
use crate::corruption_check::digest::Digests;
use crate::corruption_check::{Integrity, IntegrityMonitor};
use crate::election::leader_liveness::LeaderLiveness;
use crate::log::LogStore;
use crate::peer_service::PeerService;
use crate::proposal::{ProposeError, Proposer};
use crate::read_index::{ReadError, Reads};
use crate::recovery::{self, Recovered, RecoveryError};
use crate::retention::{Retention, RetentionSignals};
use crate::state_machine::uncompacted::Uncompacted;
use crate::state_machine::{Published, State, StateMachine};
use crate::status::counters::{AtomicCounters, Counters, SyncTimes};
use crate::status::{RaftStatus, Role};
use crate::transport::acks::LeaderAcks;
use crate::transport::identity::LocalIdentity;
use crate::transport::{Links, Network};

/// Why a store does not start. Every text names the remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be used.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The log lacks what this node had.
    #[error("{0}")]
    Incomplete(String),
    /// Neither rows nor snapshot can be used.
    #[error("{0}")]
    State(String),
    /// This node is too old or too new for its mesh.
    #[error("{0}")]
    Version(String),
    /// The snapshots cannot be listed.
    #[error("cannot read the snapshots: {0}; check the disk and its mount")]
    Io(#[from] io::Error),
    /// The timings contradict each other.
    #[error("the timings are impossible: {0}; choose heartbeat < election minimum < maximum")]
    Timings(String),
    /// The log does not fit the state, or an entry cannot be replayed.
    #[error("raft does not start: {0}")]
    Raft(String),
}

impl From<RecoveryError> for StartError {
    fn from(error: RecoveryError) -> Self {
        match error {
            RecoveryError::Gap { .. } | RecoveryError::Truncated { .. } => {
                Self::Incomplete(error.to_string())
            }
            RecoveryError::Backend(_) | RecoveryError::Io(_) => Self::State(error.to_string()),
        }
    }
}

impl StartError {
    /// Whether something is lost for good that this node had promised to the others. It can be of use to them only
    /// as another member then.
    pub fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Wal(WalError::Corrupt { .. }) | Self::Incomplete(_)
        )
    }

    /// Whether it may start when somebody makes room on the disk.
    pub fn is_full_disk(&self) -> bool {
        let (Self::Wal(WalError::Io { source, .. }) | Self::Io(source)) = self else {
            return false;
        };
        store_disk::is_disk_full(source)
    }
}

/// A running store. Clones share it; when the last one is gone, its tasks end.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    version: Version,
    peer_tls: Option<Dialer>,
    log: LogStore,
    raft: Raft,
    identity: Arc<LocalIdentity>,
    links: Arc<Links>,
    commit_times: SharedHistogram,
    liveness: Arc<LeaderLiveness>,
    snapshots: SnapshotStore,
    published: Published,
    monitor: Arc<IntegrityMonitor>,
    check_trigger: Arc<Notify>,
    status: watch::Receiver<RaftStatus>,
    proposer: Proposer,
    reads: Reads,
    counters: Arc<AtomicCounters>,
    request_timeout: Duration,
    close_streams: ShutdownTrigger,
    stop_backend: mpsc::Sender<()>,
    tasks: Tasks,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

/// What was opened on the disk.
struct Opened {
    log: LogStore,
    snapshots: SnapshotStore,
    recovered: Recovered,
}

impl Store {
    /// Opens the log, finds the newest state, replays what is committed, and joins the others.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and what to do.
    pub fn start(
        config: StoreConfig,
    ) -> Pin<Box<dyn Future<Output = Result<Self, StartError>> + Send>> {
        // A future without a name: one with a name, and with it all of openraft, is compiled by each
        // crate that awaits it, and as that crate is.
        Box::pin(Self::open_and_join(config))
    }

    async fn open_and_join(config: StoreConfig) -> Result<Self, StartError> {
        let raft_config = config.raft().validate();
        let raft_config = raft_config.map_err(|error| StartError::Timings(error.to_string()))?;
        let identity = Arc::new(LocalIdentity::new(config.data.clone()));
        let opening = config.clone();
        let opened = tokio::task::spawn_blocking(move || open(&opening));
        let opened = opened
            .await
            .map_err(|error| StartError::Raft(error.to_string()))??;
        let Opened {
            log,
            snapshots,
            recovered,
        } = opened;

        let published = Published::new(&recovered.state);
        let (stop_backend, backend_stop) = mpsc::channel(1);
        let commit_times = recovered.backend.commit_times();
        let backend = BackendTask::new(
            recovered.backend,
            published.states.subscribe(),
            log.durable(),
            recovered.backend_state,
            backend_stop,
        );
        let machine = StateMachine::new(
            config.version,
            recovered.state,
            published.clone(),
            snapshots.clone(),
            log.clone(),
        )?;
        let links = Links::new(identity.clone(), config.peer_tls.clone(), config.timings);
        let links = Arc::new(links);
        let counted = log.clone();
        let marked_corrupt = recovered.marked_corrupt;
        let digests = Digests::new(published.states.subscribe());
        let monitor = IntegrityMonitor::new(config.data.clone(), digests, marked_corrupt);
        let (acks, signals) = (
            Arc::<LeaderAcks>::default(),
            Arc::<RetentionSignals>::default(),
        );
        let network = Network {
            links: links.clone(),
            acks: acks.clone(),
            retention: signals.clone(),
            integrity: monitor.watch(),
        };
        let raft = Raft::new(
            identity.node(),
            Arc::new(raft_config),
            network,
            log,
            machine,
        )
        .await;
        let raft = raft.map_err(|fatal| StartError::Raft(fatal.to_string()))?;

        let tasks = Tasks::default();
        tasks.spawn("applied rows", backend.run());
        let states = published.states.subscribe();
        let newest = snapshots.newest().map_or(0, |snapshot| snapshot.index());
        let retention = Retention::new(raft.clone(), states, config.snapshots, newest, signals);
        tasks.spawn("log retention", retention.run());
        let parts = Components {
            version: config.version,
            peer_tls: config.peer_tls,
            log: counted,
            stop_backend,
            raft,
            identity,
            links,
            commit_times,
            acks,
            snapshots,
            published,
            monitor: Arc::new(monitor),
            corruption_check_interval: config.corruption_check_interval,
        };
        Ok(parts.start_tasks(recovered.recovery, tasks))
    }

    /// How the peer ports of the other members are called; `None`: in plain text.
    pub fn peer_tls(&self) -> Option<&Dialer> {
        self.inner.peer_tls.as_ref()
    }

    /// The newest image. Serializable: perhaps behind what other nodes acknowledged.
    pub fn image(&self) -> Image {
        self.inner.published.images.borrow().clone()
    }

    /// The last entry that the newest image holds; 0 for none.
    pub fn applied(&self) -> u64 {
        *self.inner.published.applied.borrow()
    }

    /// The newest image, whenever there is a newer one.
    pub fn images(&self) -> watch::Receiver<Image> {
        self.inner.published.images.subscribe()
    }

    /// What compactions removed before anybody saw it.
    pub fn uncompacted(&self) -> Uncompacted {
        self.inner.published.uncompacted.clone()
    }

    /// Proposes, on the leader, and waits until the outcome is in the published image.
    ///
    /// # Errors
    /// [`ProposeError`] tells what surely was not proposed from what may be applied.
    pub async fn propose(&self, proposal: &Proposal) -> Result<Outcome, ProposeError> {
        self.inner.proposer.propose(proposal).await
    }

    /// On the leader: after this, [`Store::image`] holds everything that was acknowledged before.
    ///
    /// # Errors
    /// [`ReadError`]; elsewhere than on the leader, ask it for [`Store::read_index`], then
    /// [`Store::wait_applied`].
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        let index = self.read_index().await?;
        self.wait_applied(index).await
    }

    /// On the leader: confirms leadership, and tells the entry up to which a reader anywhere must
    /// have applied to see everything that was acknowledged before. One round serves all who wait.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        self.inner.reads.index().await
    }

    /// Waits until this node's image holds entry `index`.
    ///
    /// # Errors
    /// [`ReadError::TimedOut`] if it lags.
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        self.inner.reads.wait_applied(index).await
    }

    /// Returns when the image holds all that was committed when this process first heard a leader,
    /// or began to lead: what is on its way before is history. For ever without a leader.
    pub async fn caught_up(&self) {
        let (mut status, mut first_commit) =
            (self.status_watch(), self.inner.liveness.first_commit());
        let led = status.wait_for(|status| status.role == Role::Leader);
        let followed = first_commit.wait_for(Option::is_some);
        let index = tokio::select! {
            led = led => led.map_or(0, |status| status.last_log),
            followed = followed => followed.map_or(0, |index| index.unwrap_or(0)),
        };
        let mut applied = self.inner.published.applied.subscribe();
        // An error means that the store is gone, and with it everybody who could wait.
        let _ = applied.wait_for(|applied| *applied >= index).await;
    }

    /// The state of this store.
    pub fn status(&self) -> RaftStatus {
        let mut status = self.inner.status.borrow().clone();
        status.progress(&self.inner.raft.metrics().borrow_watched());
        status
    }

    /// The state of this store, whenever it changes otherwise than by writes: how far the log is may
    /// be as of some time ago.
    pub fn status_watch(&self) -> watch::Receiver<RaftStatus> {
        self.inner.status.clone()
    }

    /// Whether this member's state is sound, as far as is known; whenever that changes.
    pub fn integrity(&self) -> watch::Receiver<Integrity> {
        self.inner.monitor.watch()
    }

    /// Why nothing may be answered from this member's state now, if so: see
    /// [`Integrity::corruption`].
    pub fn corruption(&self) -> Option<String> {
        self.inner.monitor.corruption()
    }

    /// On the leader: has the members compare their states now, whatever the configured time says;
    /// elsewhere nothing. What comes out is in each member's [`Store::integrity`].
    pub fn check_corruption(&self) {
        self.inner.check_trigger.notify_one();
    }

    /// What this store did since it started.
    pub fn counters(&self) -> Counters {
        self.inner.counters.snapshot()
    }

    /// How many proposals wait or are under way on this node.
    pub fn pending_proposals(&self) -> usize {
        self.inner.proposer.pending()
    }

    /// How long making the log durable took.
    pub fn sync_times(&self) -> SyncTimes {
        SyncTimes(self.inner.log.counters())
    }

    /// This node.
    pub fn id(&self) -> NodeId {
        self.inner.identity.node()
    }

    /// This node's version.
    pub fn version(&self) -> Version {
        self.inner.version
    }

    /// The mesh, once this node belongs to one.
    pub fn mesh_id(&self) -> Option<MeshId> {
        self.inner.identity.mesh()
    }

    /// Tells where the living members say that they are called, `HOST:PORT` by node, in place of
    /// what was told before. It counts more than what the log records, which may be from before a
    /// move.
    pub fn set_gossiped_addresses(&self, addresses: BTreeMap<NodeId, String>) {
        self.inner.links.addresses.set_gossiped(addresses);
    }

    /// Ends this node's part in elections for this process: it was removed from the mesh and knows
    /// it only from others. It follows nobody any more; its image stays as it is.
    pub fn retire(&self) {
        self.inner.raft.runtime_config().elect(false);
        self.inner.liveness.retire();
    }

    /// The service that the other members call; serve it on the peer port.
    pub fn peer_service(&self) -> RaftServer<PeerService> {
        let Inner {
            raft,
            links,
            liveness,
            snapshots,
            monitor,
            close_streams,
            ..
        } = &*self.inner;
        let (raft, links) = (raft.clone(), links.clone());
        let (liveness, snapshots) = (liveness.clone(), snapshots.clone());
        let (monitor, close_streams) = (monitor.clone(), close_streams.handle());
        PeerService::new(raft, links, liveness, snapshots, monitor, close_streams).into_server()
    }

    /// Ends the streams on which the leader appends, which last as long as it leads, so that a
    /// server that waits for its connections can stop. For a node that is about to.
    pub fn close_streams(&self) {
        self.inner.close_streams.request();
    }

    /// Writes a snapshot now, whatever the limits say. Returns when it was asked for.
    pub async fn snapshot(&self) {
        // The only error is that Raft has stopped, which the status tells.
        let _ = self.inner.raft.trigger().snapshot().await;
    }

    /// Waits for a task of this store to end that should have run on, as all of Raft does when the
    /// disk fails ([`RaftStatus::fatal`] tells that). For ever when that does not happen before
    /// [`Store::shutdown`].
    pub async fn task_failed(&self) -> TaskFailure {
        self.inner.tasks.first_failure().await
    }

    /// Stops Raft. Whoever waits gets an error; what is acknowledged is on disk, and the applied rows
    /// are where the log is: the next start has nothing to replay, whatever version it is of.
    pub async fn shutdown(&self) {
        self.inner.tasks.expect_exits();
        if self.inner.raft.shutdown().await.is_err() {
            tracing::warn!("raft ended by a panic");
        }
        // Those who watch the status learn it; the task ends by itself once Raft has.
        let mut status = self.status_watch();
        let stopped = status.wait_for(|status| status.role == Role::Stopped);
        if tokio::time::timeout(self.request_timeout(), stopped)
            .await
            .is_err()
        {
            tracing::warn!("the status did not follow the stop");
        }
        // An error means that it was asked before, or has ended.
        let _ = self.inner.stop_backend.try_send(());
        let ended = self.inner.stop_backend.closed();
        if tokio::time::timeout(self.request_timeout(), ended)
            .await
            .is_err()
        {
            tracing::warn!("the applied rows did not follow the stop; the next start takes longer");
        }
        self.inner.tasks.stop_and_wait().await;
    }

    pub(crate) fn state(&self) -> State {
        self.inner.published.states.borrow().clone()
    }

    /// Why the log takes no more writes, if it failed.
    pub(crate) fn log_failure(&self) -> Option<io::Error> {
        self.inner.log.failure()
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(crate) fn identity(&self) -> &LocalIdentity {
        &self.inner.identity
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.inner.request_timeout
    }
}

/// Opens the snapshots of a data directory. Blocks.
pub(crate) fn open_snapshots(data: &DataDir) -> Result<SnapshotStore, StartError> {
    SnapshotStore::open(data).map_err(|error| match error.kind() {
        io::ErrorKind::Unsupported => StartError::Version(error.to_string()),
        _ => error.into(),
    })
}

/// Blocks.
fn open(config: &StoreConfig) -> Result<Opened, StartError> {
    let (wal, found) = Wal::open(&config.data, config.wal.clone())?;
    if let Some(torn) = found.torn {
        tracing::info!(?torn, "discarded a write that a crash had cut short");
    }
    let snapshots = open_snapshots(&config.data)?;
    let recovered = recovery::recover(&config.data, &snapshots, Some(&wal))?;
    recovered.check_no_gap(&wal)?;
    recovered.check_not_truncated(&wal)?;
    tracing::info!(recovery = ?recovered.recovery, "recovered the store");
    let log = LogStore::new(wal, snapshots.clone());
    log.durable().raise(recovered.state.applied_index());
    Ok(Opened {
        log,
        snapshots,
        recovered,
    })
}
