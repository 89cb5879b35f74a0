//! `skein recover`: forces a new store cluster from one surviving member after quorum is lost, like
//! etcd's `--force-new-cluster`. The operator decides that quorum is lost.
//!
//! The whole log is applied, including entries that this member never saw committed, because any of
//! them may have been acknowledged through other members. No acknowledged write on this disk is
//! lost, and writes with an unknown outcome may take effect. Of a corrupt log, the intact entries
//! are applied up to the first missing one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use model::{MeshId, NodeId, Version};
use openraft::EntryPayload;
use openraft::storage::RaftLogStorage;
use prost::Message;
use store_api::skeinpb as pb;
use store_disk::{
    Backend, DataDir, OpenError, SnapshotStore, StagingError, Wal, WalError, WalOptions,
};
use store_mvcc::Image;

use crate::backup::restore::{NewCluster, RestoreError, create_cluster};
use crate::error::StartError;
use crate::log::salvage::salvage;
use crate::log::{LogStore, truncated_at};
use crate::recovery::{self, open_snapshots};
use crate::state_machine::{Published, State, StateMachine};
use crate::status::{Member, members};
use crate::types::Entry;

/// How long to wait for the log and the backend to release the data directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// How many entries are read at a time.
const READ_ENTRIES: u64 = 1_000;

/// An error from recovering a data directory.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory cannot be opened; nothing was changed.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// There is nothing to recover.
    #[error("{0} does not belong to a member of a mesh; there is nothing to recover")]
    NoMember(PathBuf),
    /// The log, the backend and the snapshots are all unusable.
    #[error(
        "nothing in {path} is usable: the log is corrupt ({reason}), and the backend and \
         snapshots are corrupt or missing; restore a backup with `skein snapshot restore`"
    )]
    Lost {
        /// The data directory.
        path: PathBuf,
        /// What is wrong with the log.
        reason: String,
    },
    /// The log or the state cannot be read.
    #[error(transparent)]
    State(#[from] StartError),
    /// The new state cannot be written. The old one is unchanged.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// Replacing the directory's contents did not complete.
    #[error(transparent)]
    Swap(#[from] StagingError),
    /// The directory is still open elsewhere in this process.
    #[error("{0} is still in use within this process; nothing was changed, try again")]
    Busy(PathBuf),
}

/// The state in a stopped member's data directory.
#[derive(Debug)]
pub struct SurvivingState {
    data: DataDir,
    image: Image,
    /// The member's id.
    pub node_id: NodeId,
    /// Its mesh id.
    pub mesh_id: MeshId,
    /// The index and term of the last entry in its log.
    pub last: (u64, u64),
    /// The last index that it knew to be committed, or 0 for none.
    pub committed: u64,
    /// The entries after that one.
    pub uncommitted: Vec<UncommittedEntry>,
    /// The voters, according to the log.
    pub voters: Arc<[Member]>,
    /// The learners, according to the log.
    pub learners: Arc<[Member]>,
    /// What is wrong with the log, if anything. The other fields then describe it up to its first
    /// missing entry after the backend and the snapshots, and the node cannot start normally.
    pub log_error: Option<String>,
    /// How many entries a corrupt log is known to have had after [`Self::last`].
    pub dropped_entries: u64,
    /// The number of proposals in those of them that are intact.
    pub dropped_writes: usize,
    /// If an interrupted replacement was just completed, the subdirectory with the previous
    /// contents.
    pub resumed: Option<String>,
}

/// A log entry that the member does not know to be committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UncommittedEntry {
    /// Its log index.
    pub index: u64,
    /// The term of the leader that wrote it.
    pub term: u64,
    /// The number of proposals in it, or 0 for a blank or membership entry.
    pub writes: usize,
}

impl SurvivingState {
    /// Reads a stopped member's data directory, first completing any interrupted replacement.
    /// Blocks.
    ///
    /// # Errors
    /// The node is running, or its data is unusable.
    pub fn open(path: &Path) -> Result<Self, RecoverError> {
        let resumed = DataDir::finish_replacement(path)?;
        if !path.join("identity").exists() {
            return Err(RecoverError::NoMember(path.to_owned()));
        }
        let data = DataDir::open(path)?;
        let none = || RecoverError::NoMember(path.to_owned());
        let mesh_id = data.mesh().ok_or_else(none)?;
        let state = Self {
            resumed,
            ..read(&data, mesh_id)?
        };
        match state.log_error {
            Some(reason) if state.voters.is_empty() => Err(RecoverError::Lost {
                path: path.to_owned(),
                reason,
            }),
            None if state.voters.is_empty() => Err(none()),
            _ => Ok(state),
        }
    }

    /// The state with the whole log applied, without an unfinished import.
    pub fn image(&self) -> &Image {
        &self.image
    }

    /// Replaces the state that [`Self::force_new_cluster`] writes.
    pub fn set_image(&mut self, image: Image) {
        self.image = image;
    }

    /// Turns the directory into that of the only member of a new mesh, with the surviving state.
    /// The old contents are moved to the subdirectory `backup_dir`. Blocks.
    ///
    /// # Errors
    /// [`RecoverError`]. Until the swap starts, the old contents are unchanged.
    pub fn force_new_cluster(self, backup_dir: &str) -> Result<NewCluster, RecoverError> {
        let replacement = self.data.replacement_dir();
        let replacement = replacement.map_err(|error| RecoverError::Restore(error.into()))?;
        let created = create_cluster(&self.image, self.last.0, &replacement, |_| Ok(()))?;
        if !self.data.wait_until_exclusive(RELEASE_TIMEOUT) {
            return Err(RecoverError::Busy(self.data.path().to_owned()));
        }
        self.data.replace(backup_dir)?;
        Ok(created)
    }
}

fn read(data: &DataDir, mesh_id: MeshId) -> Result<SurvivingState, StartError> {
    let opened = match Wal::open(data, WalOptions::default()) {
        Ok((wal, _)) => Ok(wal),
        Err(WalError::Corrupt {
            path,
            offset,
            reason,
        }) => Err(format!("{} at offset {offset}: {reason}", path.display())),
        Err(error) => return Err(error.into()),
    };
    let snapshots = open_snapshots(data)?;
    // An interrupted earlier attempt must not cost the backend, which may be the last copy.
    Backend::allow_open_retry(data)?;
    let recovered = recovery::recover(data, &snapshots, opened.as_ref().ok(), true)?;
    let applied = recovered.state.applied_index();
    let (mut log_end, mut dropped_writes) = (0, 0);
    let (wal, log_error) = match opened {
        Ok(wal) => {
            recovered.check_no_gap(&wal)?;
            let end = truncated_at(&wal, applied)?;
            (wal, end.map(|end| format!("it ends at entry {end}")))
        }
        Err(reason) => {
            let log = salvage(data.path(), recovered.state.applied)
                .map_err(|error| StartError::Raft(error.to_string()))?;
            log_end = log.end;
            dropped_writes = log.dropped.iter().map(count_writes).sum();
            (log.usable, Some(reason))
        }
    };
    let (state, committed, uncommitted) = replay(recovered.state, wal, snapshots)?;
    let last = state
        .applied
        .map_or((0, 0), |id| (id.index, id.leader_id.term));
    let (voters, learners) = members(&state.membership);
    Ok(SurvivingState {
        data: data.clone(),
        // The new mesh has to write its own identities, which an import would refuse.
        image: state.image.with_import(None),
        node_id: data.identity().node_id,
        mesh_id,
        last,
        committed,
        uncommitted,
        voters,
        learners,
        log_error,
        dropped_entries: log_end.saturating_sub(last.0),
        dropped_writes,
        resumed: None,
    })
}

/// Applies all log entries after `state`. Also returns the known commit index and the entries after
/// it.
fn replay(
    state: State,
    wal: Wal,
    snapshots: SnapshotStore,
) -> Result<(State, u64, Vec<UncommittedEntry>), StartError> {
    let applied = state.applied_index();
    let published = Published::new(&state);
    let mut log = LogStore::new(wal, snapshots.clone());
    let raft = |error: std::io::Error| StartError::Raft(error.to_string());
    // The future is always ready, because the position is in memory.
    let committed = log.read_committed().now_or_never();
    let committed = committed.transpose().map_err(raft)?.flatten();
    let committed = committed.map_or(0, |id| id.index).max(applied);
    let mut machine =
        StateMachine::new(Version::CURRENT, state, published, snapshots, log.clone())?;
    let mut uncommitted = Vec::new();
    let end = log.last_index().unwrap_or(applied);
    let mut next = applied + 1;
    // The very first entry has index 0.
    if machine.state().applied.is_none() {
        next = 0;
    }
    while next <= end {
        let range = next..(end + 1).min(next + READ_ENTRIES);
        next = range.end;
        for entry in log.entries(range).map_err(raft)? {
            if entry.log_id.index > committed {
                uncommitted.push(describe_uncommitted(&entry));
            }
            let applied = machine.apply_entry(entry.log_id, entry.payload);
            applied.map_err(raft)?;
        }
    }
    Ok((machine.state(), committed, uncommitted))
}

fn count_writes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(batch) => {
            let batch = pb::Batch::decode(batch.0.clone());
            batch.map_or(0, |batch| batch.proposals.len())
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

fn describe_uncommitted(entry: &Entry) -> UncommittedEntry {
    UncommittedEntry {
        index: entry.log_id.index,
        term: entry.log_id.leader_id.term,
        writes: count_writes(entry),
    }
}
