//! openraft's state machine: applies entries to the store's machine and publishes images.
//!
//! Owns the order "apply, publish, answer", so that whoever has an answer finds its effect in the
//! image. Never skips an entry that it does not understand: it stops, and says why.

pub(crate) mod uncompacted;
mod version;

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use lifecycle::block_in_place;
use model::Version;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use planted::Bug;
use prost::Message;
use store_api::skeinpb as pb;
use store_disk::SnapshotStore;
use store_mvcc::{Command, Image, Machine, Outcome, Proposal, SCAN_BUDGET};
use tokio::sync::{Mutex, watch};

pub(crate) use self::version::check_version;
use crate::convert;
use crate::log::LogStore;
use crate::snapshot::full_disk;
use crate::snapshot::{self, Received, SnapshotFile};
use crate::state_machine::uncompacted::Uncompacted;
use crate::store::StartError;
use crate::types::{EncodedBatch, LogId, SnapshotMeta, StoredMembership, Types};

/// Entries that are applied before the image is published and their proposers are answered.
const APPLY_ENTRIES: usize = 64;

/// A state of the store and how it came about: an image and its place in the log.
#[derive(Debug, Clone)]
pub(crate) struct State {
    pub(crate) image: Image,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Arc<StoredMembership>,
    /// Bytes of the batches that were applied since the start.
    pub(crate) bytes: u64,
    /// Counts the snapshots that were installed: across one, the image did not grow out of the
    /// image before.
    pub(crate) generation: u64,
    /// The entry as of which the state was taken over, from a snapshot or another member: only what comes
    /// after it was applied here.
    pub(crate) base_index: u64,
}

impl State {
    pub(crate) fn empty() -> Self {
        Self {
            image: Image::default(),
            applied: None,
            membership: Arc::new(StoredMembership::default()),
            bytes: 0,
            generation: 0,
            base_index: 0,
        }
    }

    /// The state that a snapshot holds. Blocks.
    pub(crate) fn from_snapshot(snapshot: &store_disk::Snapshot) -> io::Result<Self> {
        let meta = snapshot::meta(snapshot)?;
        let base_index = meta.last_log_id.map_or(0, |id| id.index);
        Ok(Self {
            image: snapshot::read(snapshot)?,
            applied: meta.last_log_id,
            membership: Arc::new(meta.last_membership),
            bytes: 0,
            generation: 0,
            base_index,
        })
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index)
    }

    pub(crate) fn meta(&self) -> SnapshotMeta {
        let mut last_log_id = self.applied;
        if planted::is(Bug::AppliedTwice)
            && let Some(last) = &mut last_log_id
        {
            last.index = last.index.saturating_sub(1);
        }
        SnapshotMeta {
            last_log_id,
            last_membership: StoredMembership::clone(&self.membership),
        }
    }
}

/// Where the newest state can be seen.
#[derive(Debug, Clone)]
pub(crate) struct Published {
    pub(crate) states: watch::Sender<State>,
    pub(crate) images: watch::Sender<Image>,
    /// Never ahead of the image.
    pub(crate) applied: watch::Sender<u64>,
    /// The state as of the newest checkpoint, until somebody takes it.
    pub(crate) checkpoints: watch::Sender<Option<State>>,
    pub(crate) uncompacted: Uncompacted,
    /// Whoever writes a snapshot has it: one of a state that is being replaced must not come after that.
    pub(crate) snapshot_lock: Arc<Mutex<()>>,
}

impl Published {
    pub(crate) fn new(state: &State) -> Self {
        Self {
            states: watch::Sender::new(state.clone()),
            images: watch::Sender::new(state.image.clone()),
            applied: watch::Sender::new(state.applied_index()),
            checkpoints: watch::Sender::new(None),
            uncompacted: Uncompacted::default(),
            snapshot_lock: Arc::default(),
        }
    }

    fn publish(&self, state: State) {
        let applied = state.applied_index();
        self.images.send_replace(state.image.clone());
        self.states.send_replace(state);
        self.applied.send_replace(applied);
    }
}

/// The state machine of one node.
pub(crate) struct StateMachine {
    /// What this node understands.
    version: Version,
    machine: Machine,
    applied: Option<LogId>,
    membership: Arc<StoredMembership>,
    bytes: u64,
    generation: u64,
    base_index: u64,
    /// The entry after which this node has to go with the mesh's version, if it may not do so now.
    version_check_at: Option<u64>,
    /// How many more rows may be looked at before others have their turn.
    scan_budget: usize,
    published: Published,
    snapshots: SnapshotStore,
    log: LogStore,
}

impl StateMachine {
    /// # Errors
    /// This node does not go with the version of the mesh, neither in this state nor with what the log
    /// has after it.
    pub(crate) fn new(
        version: Version,
        state: State,
        published: Published,
        snapshots: SnapshotStore,
        log: LogStore,
    ) -> Result<Self, StartError> {
        let mut machine = Self {
            version,
            machine: Machine::from_image(state.image),
            applied: state.applied,
            membership: state.membership,
            bytes: state.bytes,
            generation: state.generation,
            base_index: state.base_index,
            version_check_at: None,
            scan_budget: SCAN_BUDGET,
            published,
            snapshots,
            log,
        };
        machine
            .check_compatibility()
            .map_err(version::start_error)?;
        Ok(machine)
    }

    /// Whether this node goes with the mesh's version, now or by an entry that its log holds already.
    fn check_compatibility(&mut self) -> io::Result<()> {
        self.version_check_at = match check_version(self.version, &self.machine.image()) {
            Ok(()) => None,
            Err(mismatch) => {
                let from = version::first_compatible_index(self.version, &self.state(), &self.log)?;
                Some(from.ok_or(mismatch)?)
            }
        };
        Ok(())
    }

    /// What is applied so far.
    pub(crate) fn state(&self) -> State {
        State {
            image: self.machine.image(),
            applied: self.applied,
            membership: self.membership.clone(),
            bytes: self.bytes,
            generation: self.generation,
            base_index: self.base_index,
        }
    }

    /// Applies the entry after the last one. Publishes nothing.
    pub(crate) fn apply_entry(
        &mut self,
        log_id: LogId,
        payload: Payload,
    ) -> io::Result<Vec<Outcome>> {
        let (outcomes, is_checkpoint) = match payload {
            EntryPayload::Blank => (Vec::new(), false),
            EntryPayload::Normal(batch) => self.apply_batch(&log_id, batch)?,
            EntryPayload::Membership(membership) => {
                self.membership = Arc::new(StoredMembership::new(Some(log_id), membership));
                (Vec::new(), false)
            }
        };
        self.applied = Some(log_id);
        if self.version_check_at.is_some_and(|due| due <= log_id.index) {
            self.check_compatibility()?;
        }
        if is_checkpoint {
            let checkpoints = &self.published.checkpoints;
            checkpoints.send_replace(Some(self.state()));
        }
        Ok(outcomes)
    }

    /// Puts `other`, the state of another member, in place of this one, once what the log has beyond
    /// it is applied to it. Nothing changes for Raft: the same entries are applied as before.
    ///
    /// # Errors
    /// It is ahead of this member, or the log does not reach it; nothing has changed.
    pub(crate) fn replace(&mut self, other: State) -> Result<(), String> {
        let old = self.state();
        let (from, to) = (other.applied_index(), old.applied_index());
        if from > to {
            return Err(format!("it is of entry {from}, and only {to} is applied"));
        }
        check_version(self.version, &other.image).map_err(|mismatch| mismatch.to_string())?;
        self.adopt(State {
            generation: old.generation + 1,
            base_index: from,
            ..other
        });
        let reached = self.apply_up_to(to).map_err(|error| error.to_string());
        let reached = reached.and_then(|()| match self.applied == old.applied {
            true => Ok(()),
            false => Err(format!("it is of another log at entry {to}")),
        });
        self.bytes = old.bytes;
        match reached {
            Ok(()) => self.published.publish(self.state()),
            Err(_) => self.adopt(old),
        }
        reached
    }

    fn adopt(&mut self, state: State) {
        self.machine = Machine::from_image(state.image);
        self.applied = state.applied;
        self.membership = state.membership;
        self.generation = state.generation;
        self.base_index = state.base_index;
    }

    /// Applies what the log has after the state, up to entry `last`.
    fn apply_up_to(&mut self, last: u64) -> io::Result<()> {
        let mut next = self.applied.map_or(0, |id| id.index) + 1;
        while next <= last {
            let entries = self.log.read_batch(next..last + 1)?;
            if entries
                .first()
                .is_none_or(|entry| entry.log_id.index != next)
            {
                let text = format!("entry {next} is not in the log here any more");
                return Err(io::Error::other(text));
            }
            for entry in entries {
                next = entry.log_id.index + 1;
                self.apply_entry(entry.log_id, entry.payload)?;
            }
        }
        Ok(())
    }

    fn apply_batch(
        &mut self,
        log_id: &LogId,
        batch: EncodedBatch,
    ) -> io::Result<(Vec<Outcome>, bool)> {
        self.bytes += batch.0.len() as u64;
        let (local, index) = (self.version, log_id.index);
        let cannot_apply = |reason: &dyn std::fmt::Display, wanted: &str| {
            let text = format!(
                "log entry {index} cannot be applied ({reason}); this node runs version {local}: \
                 run {wanted}, it goes on from here"
            );
            io::Error::new(io::ErrorKind::InvalidData, text)
        };
        let writer_version = "at least the version of the node that wrote it";
        let batch =
            pb::Batch::decode(batch.0).map_err(|error| cannot_apply(&error, writer_version))?;
        let is_checkpoint = batch.checkpoint;
        if let Some(needs) = batch.needs {
            let needs =
                convert::version_from_pb(needs).map_err(|e| cannot_apply(&e, writer_version))?;
            if needs > local {
                let reason = format!("it needs version {needs} or newer");
                return Err(cannot_apply(&reason, &format!("version {needs}")));
            }
        }
        // All are read before the first is applied: a batch is applied whole or not at all.
        let proposals: Result<Vec<_>, _> = batch
            .proposals
            .into_iter()
            .map(convert::proposal_from_pb)
            .collect();
        let proposals = proposals.map_err(|error| cannot_apply(&error, writer_version))?;
        let sets_version =
            |proposal: &Proposal| matches!(proposal.command, Command::SetClusterVersion(_));
        if proposals.iter().any(sets_version) {
            self.version_check_at = Some(index);
        }
        let budget = proposals
            .iter()
            .try_fold(self.scan_budget, |left, proposal| {
                self.machine.budget_after(left, &proposal.command)
            });
        self.scan_budget = budget.unwrap_or(SCAN_BUDGET);
        let apply = || self.apply_proposals(log_id.leader_id.term, proposals);
        // Heartbeats need the same threads.
        let outcomes = if budget.is_some() {
            apply()
        } else {
            block_in_place(apply)
        };
        Ok((outcomes, is_checkpoint))
    }

    /// Applies what was proposed by the leader of `term`.
    fn apply_proposals(&mut self, term: u64, proposals: Vec<Proposal>) -> Vec<Outcome> {
        let applied = proposals.into_iter().map(|mut proposal| {
            if let Command::Tick(op) = &mut proposal.command {
                *op = op.in_term(term);
            }
            if let Command::Compact { revision } = &proposal.command {
                let uncompacted = &self.published.uncompacted;
                uncompacted.keep(self.machine.image(), *revision);
            }
            self.machine.apply(&proposal)
        });
        applied.collect()
    }
}

pub(crate) type Payload = EntryPayload<EncodedBatch, model::NodeId, crate::types::MemberInfo>;

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, StoredMembership::clone(&self.membership)))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(APPLY_ENTRIES);
        while let Some(chunk) = chunks.next().await {
            let mut responses = Vec::new();
            for item in chunk {
                let (entry, responder) = item?;
                let outcomes = self.apply_entry(entry.log_id, entry.payload)?;
                responses.extend(responder.map(|responder| (responder, outcomes)));
            }
            self.published.publish(self.state());
            for (responder, outcomes) in responses {
                responder.send(outcomes);
            }
            // There may be any number of pieces, all of them there already.
            tokio::task::yield_now().await;
            self.scan_budget = SCAN_BUDGET;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: self.state(),
            states: self.published.states.subscribe(),
            lock: self.published.snapshot_lock.clone(),
            snapshots: self.snapshots.clone(),
            log: self.log.clone(),
            applied: self.published.applied.subscribe(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        file: SnapshotFile,
    ) -> io::Result<()> {
        // Entries that contradict the snapshot are truncated by now, and must not come back beside
        // it after a crash.
        self.log.announce_snapshot(meta.last_log_id).await?;
        let snapshots = self.snapshots.clone();
        let installed =
            blocking(move || State::from_snapshot(&snapshot::persist(&snapshots, file)?));
        let state = installed.await?;
        check_version(self.version, &state.image).map_err(io::Error::other)?;
        tracing::info!(
            index = meta.last_log_id.map(|id| id.index),
            keys = state.image.len(),
            "installed a snapshot"
        );
        self.machine = Machine::from_image(state.image);
        self.applied = meta.last_log_id;
        self.membership = Arc::new(meta.last_membership.clone());
        self.generation += 1;
        self.base_index = meta.last_log_id.map_or(0, |id| id.index);
        let state = self.state();
        self.log.durable().raise(state.applied_index());
        self.published.publish(state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Received>> {
        // One that the log does not reach back to is of no use: where a newer one was damaged, openraft has another
        // made.
        let newest = self.snapshots.newest();
        let Some(snapshot) = newest.filter(|newest| newest.index() >= self.log.purged()) else {
            return Ok(None);
        };
        let meta = snapshot::meta(&snapshot)?;
        Ok(Some(Received {
            meta,
            snapshot: SnapshotFile::Published(snapshot),
        }))
    }
}

/// Writes a snapshot of one state while the machine goes on.
pub(crate) struct SnapshotBuilder {
    state: State,
    states: watch::Receiver<State>,
    lock: Arc<Mutex<()>>,
    snapshots: SnapshotStore,
    log: LogStore,
    /// Closed when the store is gone.
    applied: watch::Receiver<u64>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Received> {
        let _guard = self.lock.lock().await;
        {
            // Another member's state may have taken its place meanwhile: it was damaged, or behind.
            let newest = self.states.borrow();
            if newest.generation != self.state.generation {
                self.state = newest.clone();
            }
        }
        // A leader applies what a quorum has: a snapshot must not go beyond this node's own log.
        self.log.barrier().await?;
        let written =
            full_disk::retry_while_full(full_disk::RETRY_INTERVAL, self.applied.clone(), || {
                let (state, snapshots) = (self.state.clone(), self.snapshots.clone());
                blocking(move || {
                    let meta = state.meta();
                    let snapshot = snapshot::write(&snapshots, &meta, &state.image)?;
                    Ok((meta, snapshot))
                })
            });
        let (meta, snapshot) = written.await?;
        tracing::info!(
            index = snapshot.index(),
            bytes = snapshot.data_bytes(),
            "wrote a snapshot"
        );
        Ok(Received {
            meta,
            snapshot: SnapshotFile::Published(snapshot),
        })
    }
}

/// Runs what waits for the disk off the runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}

#[cfg(test)]
mod tests;
