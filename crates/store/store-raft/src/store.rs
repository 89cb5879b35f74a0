//! [`Store`], the handle to one member of the replicated store.
//!
//! It serves no port itself: the caller mounts [`Store::peer_service`].

mod disk_failure;
mod metrics;
mod provisional;
mod start;
mod status_task;
mod tasks;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use lifecycle::{ShutdownTrigger, TaskFailure, Tasks};
use model::{MeshId, NodeId, Version};
use openraft::async_runtime::watch::WatchReceiver;
use store_api::skeinpb::raft_server::RaftServer;
use store_disk::SharedHistogram;
use store_mvcc::{Caller, Image, Outcome, Proposal, ProposalId};
use tls::Dialer;
use tokio::sync::{Notify, mpsc, watch};

use crate::corruption_check::IntegrityMonitor;
use crate::election::leader_liveness::LeaderLiveness;
use crate::health::evidence::PROBE_INTERVAL;
use crate::log::LogStore;
use crate::peer_service::PeerService;
use crate::proposal::{ProposeError, Proposer};
use crate::read_index::{ReadError, Reads};
use crate::receipts::Receipt;
use crate::reversion::SuspectedLoss;
use crate::state_machine::uncompacted::Uncompacted;
use crate::state_machine::{Published, Raft, State};
use crate::status::counters::{AtomicCounters, Counters, SyncTimes};
use crate::status::integrity::Integrity;
use crate::status::{RaftStatus, Role};
use crate::transport::Links;
use crate::transport::identity::LocalIdentity;

/// How long a shutdown during a downgrade waits for a snapshot.
const DOWNGRADE_TIMEOUT: Duration = Duration::from_secs(60);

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
    envelope_source: std::sync::OnceLock<EnvelopeSource>,
}

type EnvelopeSource = Box<dyn Fn(&Image) -> Option<Vec<u8>> + Send + Sync>;

impl Drop for Inner {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

impl Store {
    /// TLS for connections to other members' peer ports, or `None` for plaintext.
    pub fn peer_tls(&self) -> Option<&Dialer> {
        self.inner.peer_tls.as_ref()
    }

    /// The latest image. This is a serializable read: it may lag behind writes that other members
    /// acknowledged.
    pub fn image(&self) -> Image {
        self.inner.published.images.borrow().clone()
    }

    /// Runs a quick check on the latest image, without cloning that. It delays the next image.
    pub fn check_image<T>(&self, check: impl FnOnce(&Image) -> T) -> T {
        check(&self.inner.published.images.borrow())
    }

    /// The applied index of the latest image; 0 for none.
    pub fn applied(&self) -> u64 {
        *self.inner.published.applied.borrow()
    }

    /// The position for the id of a new write, or `None` if the cluster version has no ids.
    pub fn write_position(&self) -> Option<u64> {
        let state = self.inner.published.states.borrow();
        state.receipts.is_enabled().then(|| state.applied_index())
    }

    /// Whether the image has every entry of earlier terms. A new leader's may lack acknowledged
    /// writes until its first entry is committed.
    pub fn has_applied_earlier_terms(&self) -> bool {
        let term = self.inner.status.borrow().term;
        let applied = self.inner.published.states.borrow().applied;
        applied.is_some_and(|id| id.leader_id.term >= term)
    }

    /// Waits until this member has applied what decides the fate of the write with `id`.
    pub async fn receipt(&self, caller: &Caller, id: &ProposalId) -> Receipt {
        let mut states = self.inner.published.states.subscribe();
        loop {
            let receipts = states.borrow_and_update().receipts.clone();
            if let Some(receipt) = receipts.find(caller, id) {
                return receipt;
            }
            states.changed().await.expect("the store holds the sender");
        }
    }

    /// Makes every archive carry the envelope that `source` returns for its image. `source` may
    /// block. Only the first call has an effect.
    pub fn set_envelope_source(
        &self,
        source: impl Fn(&Image) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) {
        self.inner.envelope_source.get_or_init(|| Box::new(source));
    }

    pub(crate) fn envelope(&self, image: &Image) -> Option<Vec<u8>> {
        self.inner.envelope_source.get()?(image)
    }

    /// Subscribes to new images.
    pub fn images(&self) -> watch::Receiver<Image> {
        self.inner.published.images.subscribe()
    }

    /// Signals new images, except those that write keys outside `/skein/` and no others. A task that
    /// follows Skein's own keys is then not woken by every write of every client.
    pub fn own_changes(&self) -> watch::Receiver<()> {
        self.inner.published.own_changes.subscribe()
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
        let reads = &self.inner.reads;
        reads.wait_applied(reads.index().await?).await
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

    /// A report, with its remedy, if this member or the mesh has gone back to an earlier state.
    pub fn reversion(&self) -> Option<String> {
        self.inner.links.reversion.report()
    }

    /// The latest sign on this member that committed history may have been lost.
    pub fn suspected_loss(&self) -> Option<SuspectedLoss> {
        self.inner.links.reversion.suspected_loss()
    }

    /// Logs that `witness` has seen history that the mesh lacks, and adds it to [`Store::reversion`].
    pub fn report_loss(&self, witness: &str) {
        self.inner.links.reversion.report_loss(witness);
    }

    /// Resolves once a leader lacks entries that this member has committed. The
    /// member then accepts no more, and can only rejoin under a new id.
    pub async fn diverged(&self) {
        let mut divergence = self.inner.links.reversion.divergence.subscribe();
        divergence
            .wait_for(|it| *it)
            .await
            .expect("`self` holds the sender");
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
            log,
            monitor,
            close_streams,
            ..
        } = &*self.inner;
        let (raft, links) = (raft.clone(), links.clone());
        let (liveness, log) = (liveness.clone(), log.clone());
        let (monitor, close_streams) = (monitor.clone(), close_streams.handle());
        PeerService::new(raft, links, liveness, log, monitor, close_streams).into_server()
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
    /// backend is brought up to date if that is quick, so that the next start has nothing to replay.
    pub async fn shutdown(&self) {
        self.announce_divergence().await;
        if tokio::time::timeout(DOWNGRADE_TIMEOUT, self.prepare_downgrade())
            .await
            .is_err()
        {
            tracing::warn!(
                "failed to write a snapshot; run this version again before the older one"
            );
        }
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
        let saved = self.inner.links.reversion.clone().save();
        let ended = futures_util::future::join(saved, self.inner.stop_backend.closed());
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

    /// Lets the probes report a divergence. Reverted members would otherwise wait for this one's log
    /// before they elect another leader.
    async fn announce_divergence(&self) {
        if *self.inner.links.reversion.divergence.borrow() {
            self.inner.raft.runtime_config().elect(false);
            self.inner.liveness.set_suspended(true);
            self.inner.links.evidence.own.send_modify(|_| ());
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// During a downgrade, waits for a snapshot from which the older version can start.
    async fn prepare_downgrade(&self) {
        let state = self.state();
        let is_missing = |status: RaftStatus| {
            status.role != Role::Stopped && status.snapshot < state.applied_index()
        };
        while state.image.meta().version.is_some_and(|it| it.downgrade) && is_missing(self.status())
        {
            // openraft ignores this while it is writing another.
            self.snapshot().await;
            tokio::time::sleep(self.timings().heartbeat).await;
        }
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
