//! Repairs a member whose state is corrupt.
//!
//! The member stops campaigning, transfers leadership, fetches the leader's latest state as a
//! snapshot, replays its own log on top, and only then serves requests again. The log, the vote and
//! the process keep running. Its own snapshots are not used, because they may contain the same
//! corruption.

use std::future::ready;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use lifecycle::Backoff;
use openraft::async_runtime::watch::WatchReceiver;
use store_api::skeinpb as pb;
use store_api::skeinpb::snapshot_chunk::Part;
use store_disk::SnapshotStore;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::IntegrityMonitor;
use crate::election::leader_liveness::LeaderLiveness;
use crate::log::LogStore;
use crate::snapshot::{self, Checksum};
use crate::state_machine::{Published, Raft, State};
use crate::status::integrity::Integrity;
use crate::status::{Member, RaftStatus, Role};
use crate::transport::PeerClients;
use crate::types::{LogId, VoteId};
use crate::wire;

/// The delay after a failed attempt.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// How long to wait for leadership to move, or for entries to arrive.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of each chunk of a streamed state.
const CHUNK_BYTES: usize = 256 * 1024;
/// How many chunks are buffered for the network.
const CHUNKS_BUFFERED: usize = 4;

/// The task that repairs this member whenever it is marked corrupt.
pub(crate) struct Repair {
    pub(crate) raft: Raft,
    pub(crate) clients: PeerClients,
    pub(crate) status: watch::Receiver<RaftStatus>,
    pub(crate) liveness: Arc<LeaderLiveness>,
    pub(crate) monitor: Arc<IntegrityMonitor>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) published: Published,
    pub(crate) log: LogStore,
}

impl Repair {
    /// Runs until its task is aborted.
    pub(crate) async fn run(self) {
        let mut integrity = self.monitor.watch();
        let is_corrupt = |current: &Integrity| current.corruption.is_some();
        while integrity.wait_for(is_corrupt).await.is_ok() {
            self.allow_campaigning(false);
            let mut backoff = BACKOFF;
            while let Err(reason) = self.attempt().await {
                tracing::warn!(reason, "failed to repair this member's state; retrying");
                self.back_off(backoff.next_delay()).await;
            }
            self.allow_campaigning(true);
            tracing::warn!(
                "this member was repaired with the leader's state and is serving requests again"
            );
        }
    }

    /// Allows or prevents campaigning.
    fn allow_campaigning(&self, may_lead: bool) {
        let metrics = self.raft.metrics();
        let members = metrics.borrow_watched().membership_config.clone();
        // A sole voter has no successor, so it stays leader, but serves no requests.
        let may_lead =
            (may_lead || members.voter_ids().count() <= 1) && !self.liveness.is_retired();
        self.liveness.set_suspended(!may_lead);
        self.raft.runtime_config().elect(may_lead);
    }

    /// Waits before the next attempt, but stops early if this member becomes leader, because
    /// requests stall until it steps down.
    async fn back_off(&self, pause: Duration) {
        let mut status = self.status.clone();
        if status.borrow().role == Role::Leader {
            sleep(pause).await;
        } else {
            let leads = status.wait_for(|status| status.role == Role::Leader);
            let has_stopped = matches!(timeout(pause, leads).await, Ok(Err(_)));
            if has_stopped {
                sleep(pause).await;
            }
        }
    }

    async fn attempt(&self) -> Result<(), String> {
        let leader = self.wait_for_other_leader().await?;
        let _guard = self.published.snapshot_lock.lock().await;
        let state = self.fetch(&leader).await?;
        let index = state.applied_index();
        let replaced = self.raft.with_state_machine(move |machine| {
            let replaced = machine.replace(state);
            Box::pin(ready(replaced))
        });
        replaced.await.map_err(|fatal| fatal.to_string())??;
        self.ensure_good_snapshot(index).await?;
        // From now on, recovery requires the log to extend to the snapshots.
        let synced = self.log.barrier().await;
        synced.map_err(|error| error.to_string())?;
        self.monitor
            .mark_repaired()
            .await
            .map_err(|error| error.to_string())
    }

    /// Ensures that the newest local snapshot is not corrupt. The one at `index` is known to be
    /// good.
    async fn ensure_good_snapshot(&self, index: u64) -> Result<(), String> {
        if self
            .snapshots
            .newest()
            .is_some_and(|newest| newest.index() == index)
        {
            return Ok(());
        }
        let state = self.published.states.borrow().clone();
        let snapshots = self.snapshots.clone();
        let written = host::spawn_blocking(move || {
            snapshot::write(&snapshots, &state.meta(), &state.image, &state.receipts).map(drop)
        });
        let written = written.await.map_err(|join_error| join_error.to_string())?;
        written.map_err(|error| error.to_string())
    }

    /// Returns the leader, after transferring leadership if this member has it.
    async fn wait_for_other_leader(&self) -> Result<Member, String> {
        let mut status = self.status.clone();
        let leads = |status: &RaftStatus| status.role == Role::Leader;
        let other = |status: &RaftStatus| {
            let leader = status.leader.as_ref().map(|leader| leader.id);
            leader.is_some_and(|leader| leader != status.id)
        };
        let known = status.wait_for(|current| leads(current) || other(current));
        let is_leader = match timeout(STEP_TIMEOUT, known).await {
            Ok(Ok(status)) => Some(leads(&status)),
            Ok(Err(closed)) => return Err(closed.to_string()),
            Err(_) => None,
        };
        // If there is no leader, this may be the only member with a complete log. Let it win the
        // election and replicate its entries. It serves no requests in the meantime.
        self.allow_campaigning(is_leader.is_none());
        if is_leader == Some(true) {
            self.step_down().await?;
        }
        let wait = if is_leader == Some(true) {
            STEP_TIMEOUT
        } else {
            Duration::ZERO
        };
        let found = timeout(wait, status.wait_for(other)).await;
        let found = found.map_err(|_| "no other member is the leader".to_owned())?;
        let status = found.map_err(|closed| closed.to_string())?;
        let leader = status
            .leader
            .as_ref()
            .and_then(|leader| status.member(leader.id));
        leader
            .cloned()
            .ok_or_else(|| "the leader is not a member".to_owned())
    }

    async fn step_down(&self) -> Result<(), String> {
        let to = {
            let status = self.status.borrow();
            let votes = |id| status.voters.iter().any(|voter| voter.id == id);
            let others = status.matched.iter().filter(|(id, _)| votes(*id));
            others
                .max_by_key(|(_, matched)| *matched)
                .map(|(id, _)| *id)
        };
        let to =
            to.ok_or_else(|| "there is no other voter to transfer leadership to".to_owned())?;
        let requested = self.raft.trigger().transfer_leader(to).await;
        requested.map_err(|fatal| fatal.to_string())
    }

    /// Fetches the leader's state, and keeps it as a local snapshot.
    async fn fetch(&self, leader: &Member) -> Result<State, String> {
        let message = |status: tonic::Status| status.message().to_owned();
        let (mut client, address) = self.clients.connect(leader)?;
        let chunks = client.fetch_state(address.request(pb::FetchStateRequest {}));
        let chunks = chunks.await.map_err(message)?.into_inner();
        let received = snapshot::receive(chunks, &self.snapshots, |_: &VoteId| {}).await;
        let (_, received) = received.map_err(message)?;
        self.wait_applied(received.meta.last_log_id).await?;
        // Make truncations durable, so that conflicting entries cannot reappear next to the
        // snapshot after a crash.
        self.log
            .barrier()
            .await
            .map_err(|error| error.to_string())?;
        let snapshots = self.snapshots.clone();
        let read = host::spawn_blocking(move || {
            let snapshot = snapshot::persist(&snapshots, received.snapshot)?;
            State::from_snapshot(&snapshot, snapshot::Values::Copied)
        });
        let read = read.await.map_err(|join_error| join_error.to_string())?;
        read.map_err(|error: io::Error| error.to_string())
    }

    /// Waits until this member has applied `last` too. If the log still had a conflicting entry at
    /// that index, the snapshot would prevent the store from opening after a crash.
    async fn wait_applied(&self, last: Option<LogId>) -> Result<(), String> {
        let index = last.map_or(0, |id| id.index);
        let mut applied = self.published.applied.subscribe();
        let reached = timeout(STEP_TIMEOUT, applied.wait_for(|applied| *applied >= index)).await;
        let reached = reached.map_err(|_| format!("timed out waiting for entry {index}"))?;
        reached.map(drop).map_err(|closed| closed.to_string())
    }
}

/// Streams `state` in the snapshot transfer format: a head, blocks, and an end with the checksum.
pub(crate) fn chunks(
    vote: &VoteId,
    state: State,
) -> impl futures_util::Stream<Item = pb::SnapshotChunk> + Send + use<> {
    let head = pb::SnapshotHead {
        vote: Some(wire::vote_to_pb(vote)),
        meta: Some(wire::meta_to_pb(&state.meta())),
    };
    let (chunks, receiver) = host::blocking_channel(CHUNKS_BUFFERED);
    host::spawn_blocking(move || {
        let out = ChunkWriter {
            chunks,
            chunk: BytesMut::new(),
            checksum: Checksum::default(),
        };
        // Fails only when the receiver is gone, and then there is nothing left to do.
        let _ = out.send(head, &state);
    });
    tokio_stream::wrappers::ReceiverStream::new(receiver).boxed()
}

/// Sends written bytes to the network, in chunks.
struct ChunkWriter {
    chunks: mpsc::Sender<pb::SnapshotChunk>,
    chunk: BytesMut,
    checksum: Checksum,
}

impl ChunkWriter {
    fn send(mut self, head: pb::SnapshotHead, state: &State) -> io::Result<()> {
        self.put(Part::Head(head))?;
        snapshot::write_records(&state.image, &mut self)?;
        self.flush()?;
        let end = std::mem::take(&mut self.checksum).end();
        self.put(Part::End(end))
    }

    fn put(&self, part: Part) -> io::Result<()> {
        let chunk = pb::SnapshotChunk { part: Some(part) };
        let sent = host::blocking_send(&self.chunks, chunk);
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.chunk.extend_from_slice(bytes);
        if self.chunk.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk: Bytes = self.chunk.split().freeze();
        self.checksum.add(&chunk);
        self.put(Part::Data(chunk))
    }
}
