//! The Raft state machine: applies log entries to the MVCC store and publishes the images.
//!
//! The order is apply, publish, respond, so a caller that has a response can see its effect in the
//! image. An entry that this version cannot decode is never skipped: apply stops with an error.

mod snapshot_builder;
mod state;
pub(crate) mod uncompacted;
mod version;

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use lifecycle::block_in_place;
use model::Version;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use prost::Message;
use store_api::skeinpb as pb;
use store_disk::SnapshotStore;
use store_mvcc::{Command, Machine, Outcome, Proposal, SCAN_BUDGET};

use self::snapshot_builder::{SnapshotBuilder, blocking};
pub(crate) use self::state::{Published, State};
pub(crate) use self::version::check_version;
use crate::convert;
use crate::error::StartError;
use crate::log::LogStore;
use crate::receipts::recorder::Recorder;
use crate::snapshot::{self, Received, SnapshotFile, Values};
use crate::types::{EncodedBatch, LogId, SnapshotMeta, StoredMembership, Types};

/// openraft's node, with this crate's types and state machine.
pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// How many entries are applied before the image is published and their proposers get responses.
const APPLY_ENTRIES: usize = 64;

pub(crate) struct StateMachine {
    /// The version of this binary.
    version: Version,
    machine: Machine,
    recorder: Recorder,
    applied: Option<LogId>,
    membership: Arc<StoredMembership>,
    bytes: u64,
    generation: u64,
    base_index: u64,
    /// The index at which the cluster version must be checked against this binary's, if a check is
    /// pending.
    version_check_at: Option<u64>,
    /// How many more keys may be scanned before yielding to other tasks.
    scan_budget: usize,
    published: Published,
    snapshots: SnapshotStore,
    log: LogStore,
}

impl StateMachine {
    /// # Errors
    /// This binary is incompatible with the cluster version, both in `state` and after every later
    /// entry in the log.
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
            recorder: Recorder::new(state.receipts),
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

    /// Checks that this binary is compatible with the cluster version, now or after an entry that
    /// is already in the log.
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

    /// The current applied state.
    pub(crate) fn state(&self) -> State {
        State {
            image: self.machine.image(),
            receipts: self.recorder.receipts.clone(),
            applied: self.applied,
            membership: self.membership.clone(),
            bytes: self.bytes,
            generation: self.generation,
            base_index: self.base_index,
        }
    }

    /// Applies the next entry, without publishing.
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
        self.recorder.finish_entry(&self.machine, log_id.index);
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

    /// Replaces the state with `other`, from another member, and replays the log up to the current
    /// applied index. To Raft, nothing changes.
    ///
    /// # Errors
    /// `other` is ahead of this member, or the log does not connect to it. The state is then
    /// unchanged.
    pub(crate) fn replace(&mut self, other: State) -> Result<(), String> {
        let old = self.state();
        let (from, to) = (other.applied_index(), old.applied_index());
        if from > to {
            return Err(format!(
                "the received state is at entry {from}, but only entry {to} is applied"
            ));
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
            false => Err(format!(
                "the received state belongs to a different log at entry {to}"
            )),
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
        self.recorder = Recorder::new(state.receipts);
        self.applied = state.applied;
        self.membership = state.membership;
        self.generation = state.generation;
        self.base_index = state.base_index;
    }

    /// Applies the log's entries after the current state, up to index `last`.
    fn apply_up_to(&mut self, last: u64) -> io::Result<()> {
        let mut next = self.applied.map_or(0, |id| id.index) + 1;
        while next <= last {
            let entries = self.log.read_batch(next..last + 1)?;
            if entries
                .first()
                .is_none_or(|entry| entry.log_id.index != next)
            {
                let text = format!("entry {next} is no longer in the local log");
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
                "failed to apply log entry {index} ({reason}); this node runs version {local}: \
                 run {wanted} to continue from this entry"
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
        // Decode all proposals before applying any, so that a batch is applied atomically.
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
                // These scan a whole prefix.
                let is_long = proposal.keys.is_some()
                    || proposal.config_guard.is_some()
                        && proposal
                            .command
                            .writes_below(model::KEY_POLICY_PREFIX.as_bytes());
                self.machine
                    .budget_after(left, &proposal.command)
                    .filter(|_| !is_long)
            });
        self.scan_budget = budget.unwrap_or(SCAN_BUDGET);
        self.machine.set_time(batch.time_ms);
        if let Some(uptime) = batch.uptime {
            self.recorder
                .receipts
                .advance_clock(log_id.leader_id.term, uptime);
        }
        let apply = || self.apply_proposals(log_id, proposals);
        // Heartbeats run on the same threads, so expensive batches must not block them.
        let outcomes = if budget.is_some() {
            apply()
        } else {
            block_in_place(apply)
        };
        Ok((outcomes, is_checkpoint))
    }

    fn apply_proposals(&mut self, log_id: &LogId, proposals: Vec<Proposal>) -> Vec<Outcome> {
        let applied = proposals.into_iter().map(|mut proposal| {
            if let Command::Tick(op) = &mut proposal.command {
                *op = op.in_term(log_id.leader_id.term);
            }
            // During an import a compaction applies to the copy, which has no watchers.
            if let Command::Compact { revision } = &proposal.command
                && self.machine.image().import().is_none()
            {
                let uncompacted = &self.published.uncompacted;
                uncompacted.keep(self.machine.image(), *revision);
            }
            self.recorder
                .apply(&mut self.machine, log_id.index, &proposal)
        });
        applied.collect()
    }
}

pub(crate) type Payload = EntryPayload<EncodedBatch, crate::types::Membership>;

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
            // Any number of chunks may be ready, so yield explicitly.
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
        // Entries that conflict with the snapshot have been truncated. Make that durable, so that
        // they cannot reappear next to it after a crash.
        self.log.announce_snapshot(meta.last_log_id).await?;
        let (snapshots, old) = (self.snapshots.clone(), self.machine.image());
        let installed = blocking(move || {
            let snapshot = snapshot::persist(&snapshots, file)?;
            State::from_snapshot(&snapshot, Values::SharedWith(&old))
        });
        let state = installed.await?;
        check_version(self.version, &state.image).map_err(io::Error::other)?;
        tracing::info!(
            index = meta.last_log_id.map(|id| id.index),
            keys = state.image.len(),
            "installed a snapshot"
        );
        self.machine = Machine::from_image(state.image);
        self.recorder = Recorder::new(state.receipts);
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
        // A snapshot from before the start of the log is useless. This happens when a newer one was
        // corrupt, and openraft then builds another.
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

#[cfg(test)]
mod tests;
