//! [`Store`], the handle to one member of the replicated store.
//!
//! It serves no port itself: the caller mounts [`Store::peer_service`].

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

/// An error from starting a store. Every message includes a remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be used.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The log has lost entries that this member had.
    #[error("{0}")]
    Incomplete(String),
    /// Neither the backend nor a snapshot can be used.
    #[error("{0}")]
    State(String),
    /// This binary is too old or too new for the cluster or the data on disk.
    #[error("{0}")]
    Version(String),
    /// The snapshots cannot be listed.
    #[error("failed to read the snapshots: {0}; check the disk and its mount")]
    Io(#[from] io::Error),
    /// The timings are inconsistent.
    #[error("invalid timings: {0}; use heartbeat < minimum election timeout < maximum")]
    Timings(String),
    /// The log does not match the state, or an entry cannot be replayed.
    #[error("failed to start raft: {0}")]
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
    /// Whether entries or votes that this member acknowledged are permanently lost. The node can
    /// then only rejoin as a new member.
    pub fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Wal(WalError::Corrupt { .. }) | Self::Incomplete(_)
        )
    }

    /// Whether the start may succeed once disk space is freed.
    pub fn is_full_disk(&self) -> bool {
        let (Self::Wal(WalError::Io { source, .. }) | Self::Io(source)) = self else {
            return false;
        };
        store_disk::is_disk_full(source)
    }
}

/// A handle to a running store. Its tasks stop when the last clone is dropped.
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

/// The storage opened at startup.
struct Opened {
    log: LogStore,
    snapshots: SnapshotStore,
    recovered: Recovered,
}

impl Store {
    /// Opens the log, recovers the latest state, replays the committed entries and starts Raft.
    ///
    /// # Errors
    /// [`StartError`], with a remedy.
    pub fn start(
        config: StoreConfig,
    ) -> Pin<Box<dyn Future<Output = Result<Self, StartError>> + Send>> {
        // Box the future. Otherwise every crate that awaits it would compile it, and all of
        // openraft, with that crate's optimization settings.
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
        tasks.spawn("backend", backend.run());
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

    /// TLS for connections to other members' peer ports, or `None` for plaintext.
    pub fn peer_tls(&self) -> Option<&Dialer> {
        self.inner.peer_tls.as_ref()
    }

    /// The latest image. This is a serializable read: it may lag behind writes that other members
    /// acknowledged.
    pub fn image(&self) -> Image {
        self.inner.published.images.borrow().clone()
    }

    /// The applied index of the latest image; 0 for none.
    pub fn applied(&self) -> u64 {
        *self.inner.published.applied.borrow()
    }

    /// Subscribes to new images.
    pub fn images(&self) -> watch::Receiver<Image> {
        self.inner.published.images.subscribe()
    }

    /// The images from just before compactions, for watchers.
    pub fn uncompacted(&self) -> Uncompacted {
        self.inner.published.uncompacted.clone()
    }

    /// Proposes a command, and waits until its outcome is in the published image. Leader only.
    ///
    /// # Errors
    /// [`ProposeError`] distinguishes proposals that were definitely not made from those that may
    /// apply.
    pub async fn propose(&self, proposal: &Proposal) -> Result<Outcome, ProposeError> {
        self.inner.proposer.propose(proposal).await
    }

    /// Waits until [`Store::image`] includes every write acknowledged before this call. Leader
    /// only.
    ///
    /// # Errors
    /// [`ReadError`]. A follower instead gets [`Store::read_index`] from the leader, then calls
    /// [`Store::wait_applied`].
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        let index = self.read_index().await?;
        self.wait_applied(index).await
    }

    /// Confirms leadership, and returns the index that any member must have applied to see every
    /// write acknowledged before this call. Leader only. Concurrent calls share one round.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        self.inner.reads.index().await
    }

    /// Waits until this member has applied `index`.
    ///
    /// # Errors
    /// [`ReadError::TimedOut`] if it lags.
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        self.inner.reads.wait_applied(index).await
    }

    /// Waits until the image includes everything that was committed when this process first heard
    /// from a leader or became leader. Earlier images are only history being replayed. Never
    /// resolves without a leader.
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
        // An error means that the store has been dropped.
        let _ = applied.wait_for(|applied| *applied >= index).await;
    }

    /// The current status.
    pub fn status(&self) -> RaftStatus {
        let mut status = self.inner.status.borrow().clone();
        status.progress(&self.inner.raft.metrics().borrow_watched());
        status
    }

    /// Subscribes to status changes. Writes do not notify, so the log progress may be stale.
    pub fn status_watch(&self) -> watch::Receiver<RaftStatus> {
        self.inner.status.clone()
    }

    /// Subscribes to the results of the corruption check.
    pub fn integrity(&self) -> watch::Receiver<Integrity> {
        self.inner.monitor.watch()
    }

    /// Why this member must not serve from its state, if it is corrupt. See
    /// [`Integrity::corruption`].
    pub fn corruption(&self) -> Option<String> {
        self.inner.monitor.corruption()
    }

    /// Starts a corruption check now, regardless of the configured interval. Does nothing on a
    /// follower. Each member reports the result in [`Store::integrity`].
    pub fn check_corruption(&self) {
        self.inner.check_trigger.notify_one();
    }

    /// The store's counters since it started.
    pub fn counters(&self) -> Counters {
        self.inner.counters.snapshot()
    }

    /// The number of queued and in-flight proposals on this node.
    pub fn pending_proposals(&self) -> usize {
        self.inner.proposer.pending()
    }

    /// The log's fsync latency.
    pub fn sync_times(&self) -> SyncTimes {
        SyncTimes(self.inner.log.counters())
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.inner.identity.node()
    }

    /// This node's version.
    pub fn version(&self) -> Version {
        self.inner.version
    }

    /// The mesh id, once this node has joined one.
    pub fn mesh_id(&self) -> Option<MeshId> {
        self.inner.identity.mesh()
    }

    /// Replaces the peer addresses (`HOST:PORT`) that live members advertise through gossip. They
    /// take precedence over the membership, which may predate a move.
    pub fn set_gossiped_addresses(&self, addresses: BTreeMap<NodeId, String>) {
        self.inner.links.addresses.set_gossiped(addresses);
    }

    /// Stops this process from campaigning, after it learned from other nodes that it was removed.
    /// It no longer receives entries, so its image stays as it is.
    pub fn retire(&self) {
        self.inner.raft.runtime_config().elect(false);
        self.inner.liveness.retire();
    }

    /// The service that other members call. Mount it on the peer port.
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

    /// Ends the leader's long-lived append streams, so that the peer port can shut down gracefully.
    /// Call this just before stopping.
    pub fn close_streams(&self) {
        self.inner.close_streams.request();
    }

    /// Triggers a snapshot regardless of the limits, without waiting for it to be written.
    pub async fn snapshot(&self) {
        // Fails only if Raft has stopped, which the status reports.
        let _ = self.inner.raft.trigger().snapshot().await;
    }

    /// Resolves when one of the store's tasks exits unexpectedly, for example after a disk failure
    /// (see [`RaftStatus::fatal`]). Never resolves for exits caused by [`Store::shutdown`].
    pub async fn task_failed(&self) -> TaskFailure {
        self.inner.tasks.first_failure().await
    }

    /// Stops Raft, and fails all pending requests. Acknowledged writes are already durable. The
    /// backend is brought up to date, so the next start has nothing to replay, whichever version it
    /// runs.
    pub async fn shutdown(&self) {
        self.inner.tasks.expect_exits();
        if self.inner.raft.shutdown().await.is_err() {
            tracing::warn!("raft panicked");
        }
        // The status task publishes the stop and exits once Raft has stopped.
        let mut status = self.status_watch();
        let stopped = status.wait_for(|status| status.role == Role::Stopped);
        if tokio::time::timeout(self.request_timeout(), stopped)
            .await
            .is_err()
        {
            tracing::warn!("timed out waiting for the final status update");
        }
        // An error means that the task was already signalled, or has exited.
        let _ = self.inner.stop_backend.try_send(());
        let ended = self.inner.stop_backend.closed();
        if tokio::time::timeout(self.request_timeout(), ended)
            .await
            .is_err()
        {
            tracing::warn!(
                "timed out waiting for the backend to catch up; the next start will take longer"
            );
        }
        self.inner.tasks.stop_and_wait().await;
    }

    pub(crate) fn state(&self) -> State {
        self.inner.published.states.borrow().clone()
    }

    /// The error that stopped the log, if any.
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

/// Opens the log and the snapshots, and recovers the state. Blocks.
fn open(config: &StoreConfig) -> Result<Opened, StartError> {
    let (wal, found) = Wal::open(&config.data, config.wal.clone())?;
    if let Some(torn) = found.torn {
        tracing::info!(?torn, "discarded a torn write at the end of the log");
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
