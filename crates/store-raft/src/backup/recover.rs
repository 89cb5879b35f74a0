//! The way back after the loss of a quorum: what one node has left becomes a new mesh.
//!
//! Owns the look at a stopped node's disk, and the replacement of what is on it. Never decides that
//! a quorum is lost: that is the caller, and a person.
//!
//! All of the log counts, also entries that the node never heard to be committed: any of them may
//! have been acknowledged through the others. So nothing that was acknowledged and is on this disk
//! is lost; writes whose outcome nobody knew may turn out to have happened.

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
use store_mvcc::{Auth, Image};

use crate::backup::restore::{NewCluster, RestoreError, create_cluster};
use crate::log::{LogStore, truncated_at};
use crate::recovery;
use crate::state_machine::{Published, State, StateMachine};
use crate::status::{Member, members};
use crate::store::{StartError, open_snapshots};
use crate::types::Entry;

/// How long what was opened may take to end before the disk is changed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// Entries that are read at one time.
const READ_ENTRIES: u64 = 1_000;

/// Why a disk cannot be recovered from.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory cannot be opened; nothing was changed.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// There is nothing to recover.
    #[error("{0} holds no member of a mesh; there is nothing to recover")]
    NoMember(PathBuf),
    /// All that could tell is damaged.
    #[error(
        "nothing in {path} can be used: the log is damaged ({reason}), and so are rows and snapshots, or there \
         are none; make the mesh from a file: `skein snapshot restore`"
    )]
    Lost {
        /// The data directory.
        path: PathBuf,
        /// What is wrong with the log.
        reason: String,
    },
    /// Log or state cannot be read.
    #[error(transparent)]
    State(#[from] StartError),
    /// The new state cannot be written. The old one still stands.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The content was not exchanged to the end.
    #[error(transparent)]
    Swap(#[from] StagingError),
    /// Something else still holds the directory.
    #[error("{0} is still in use within this process; nothing was changed, try again")]
    Busy(PathBuf),
}

/// What a stopped node has on its disk.
#[derive(Debug)]
pub struct SurvivingState {
    data: DataDir,
    image: Image,
    /// The node.
    pub node_id: NodeId,
    /// Its mesh.
    pub mesh_id: MeshId,
    /// The last entry in its log, and its term.
    pub last: (u64, u64),
    /// The last entry that it knew to be committed; 0 for none.
    pub committed: u64,
    /// The entries after that one.
    pub uncommitted: Vec<UncommittedEntry>,
    /// Who voted, as far as the log tells.
    pub voters: Arc<[Member]>,
    /// Who only followed.
    pub learners: Arc<[Member]>,
    /// What is wrong with the log, if it cannot be used: then all of this is of rows and snapshots
    /// alone, and this node does not start by itself.
    pub log_error: Option<String>,
    /// An exchange was interrupted and is finished now: the folder with what was there before it.
    pub resumed: Option<String>,
}

/// An entry that the node does not know to be committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UncommittedEntry {
    /// Its place in the log.
    pub index: u64,
    /// The term of the leader that wrote it.
    pub term: u64,
    /// How many writes it holds; 0 for Raft's own.
    pub writes: usize,
}

impl SurvivingState {
    /// Looks at a stopped node's data directory, and goes on with an exchange in it that was
    /// interrupted. Blocks.
    ///
    /// # Errors
    /// [`RecoverError`]; the node runs, or what it has cannot be used.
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

    /// The state, all of the log applied.
    pub fn image(&self) -> &Image {
        &self.image
    }

    /// Replaces the users and roles of the state that [`SurvivingState::force_new_cluster`] writes.
    pub fn set_auth(&mut self, auth: Auth) {
        self.image = self.image.clone().with_auth(auth);
    }

    /// Makes the directory that of the only node of a new mesh, with all that is left. What was in
    /// it goes to the folder `keep` in it. Blocks.
    ///
    /// # Errors
    /// [`RecoverError`]. Before the exchange begins, the old content stands.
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
    // Whoever gave up an earlier look must not have cost the rows, which may be all that is left.
    Backend::allow_open_retry(data)?;
    let recovered = recovery::recover(data, &snapshots, opened.as_ref().ok())?;
    let applied = recovered.state.applied_index();
    let ((state, committed, uncommitted), log_error) = match opened {
        Ok(wal) => {
            recovered.check_no_gap(&wal)?;
            let end = truncated_at(&wal, applied)?;
            let reason = end.map(|end| format!("it ends at entry {end}"));
            (replay(recovered.state, wal, snapshots)?, reason)
        }
        Err(reason) => ((recovered.state, applied, Vec::new()), Some(reason)),
    };
    let last = state
        .applied
        .map_or((0, 0), |id| (id.index, id.leader_id.term));
    let (voters, learners) = members(&state.membership);
    Ok(SurvivingState {
        data: data.clone(),
        image: state.image,
        node_id: data.identity().node_id,
        mesh_id,
        last,
        committed,
        uncommitted,
        voters,
        learners,
        log_error,
        resumed: None,
    })
}

/// Applies all that the log has beyond `state`. Then: what is known to be committed, and what is not.
fn replay(
    state: State,
    wal: Wal,
    snapshots: SnapshotStore,
) -> Result<(State, u64, Vec<UncommittedEntry>), StartError> {
    let applied = state.applied_index();
    let published = Published::new(&state);
    let mut log = LogStore::new(wal, snapshots.clone());
    let raft = |error: std::io::Error| StartError::Raft(error.to_string());
    // Nothing of it waits: it is all in memory.
    let committed = log.read_committed().now_or_never();
    let committed = committed.transpose().map_err(raft)?.flatten();
    let committed = committed.map_or(0, |id| id.index).max(applied);
    let mut machine =
        StateMachine::new(Version::CURRENT, state, published, snapshots, log.clone())?;
    let mut uncommitted = Vec::new();
    let end = log.last_index().unwrap_or(applied);
    let mut next = applied + 1;
    // The very first entry is at 0.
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

fn describe_uncommitted(entry: &Entry) -> UncommittedEntry {
    let writes = match &entry.payload {
        EntryPayload::Normal(batch) => {
            let batch = pb::Batch::decode(batch.0.clone());
            batch.map_or(0, |batch| batch.proposals.len())
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    UncommittedEntry {
        index: entry.log_id.index,
        term: entry.log_id.leader_id.term,
        writes,
    }
}
