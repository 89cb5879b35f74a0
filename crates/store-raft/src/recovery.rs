//! What a node starts from.
//!
//! Owns the choice between rows and snapshot, and the tale of what was damaged. The log is replayed
//! on top of it by openraft. Never goes on from a state that the log does not reach.

use std::io;

use store_disk::{Backend, BackendError, CorruptionMarker, DataDir, SnapshotStore, Wal};

use crate::backend::{BackendState, decode_state};
use crate::log::{last_index, truncated_at};
use crate::state_machine::State;

/// Where a store's state came from when it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoverySource {
    /// There was none: a new node.
    Empty,
    /// The applied rows.
    Backend,
    /// A snapshot.
    Snapshot,
}

/// How a store found its state when it started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// Where the state came from; the log was replayed on top.
    pub source: RecoverySource,
    /// Up to which log entry that source went; 0 for none.
    pub index: u64,
    /// What was damaged, and was rebuilt or done without.
    pub corruption: Vec<String>,
}

/// What is told of rows that were not read, because they were known to be wrong.
const BACKEND_DISCARDED: &str = "the rows are of a state that differed from the other members'; rebuilt them \
                       from snapshot and log";

/// Why a state cannot be had from this disk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecoveryError {
    #[error(
        "neither rows nor a snapshot reach the log, which begins at entry {first} (they end at {index}); \
         this node returns by itself, as a new member with the data of the others, when a majority of them \
         answers; where there are no others, `skein snapshot restore` makes a mesh from a file"
    )]
    Gap { index: u64, first: u64 },
    #[error(
        "the log is damaged: it ends at entry {end}, and entry {applied} was in it, so what it held is \
         lost from some place on; this node returns by itself, as a new member with the data of the others, \
         when a majority of them answers; where there are no others, `skein recover` goes on from what was applied"
    )]
    Truncated { end: u64, applied: u64 },
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error("cannot read the snapshots: {0}; check the disk and its mount")]
    Io(#[from] io::Error),
}

/// What recovery hands over.
pub(crate) struct Recovered {
    pub(crate) state: State,
    pub(crate) backend: Backend,
    /// The state that the rows hold, if they hold the one to start from.
    pub(crate) backend_state: Option<BackendState>,
    pub(crate) recovery: Recovery,
    /// Whether the state was found to be wrong before, and must come from another member.
    pub(crate) marked_corrupt: bool,
}

impl Recovered {
    /// The state must touch the log, or nothing can be replayed on it.
    pub(crate) fn check_no_gap(&self, wal: &Wal) -> Result<(), RecoveryError> {
        check_contiguous(self.state.applied_index(), wal)
    }

    /// The log must reach the state, or entries are lost that this node had promised to others.
    /// openraft would go on behind the hole.
    pub(crate) fn check_not_truncated(&self, wal: &Wal) -> Result<(), RecoveryError> {
        // The state that heals this member may be ahead of its log.
        if self.marked_corrupt {
            return Ok(());
        }
        let applied = self.state.applied_index();
        match truncated_at(wal, applied)? {
            Some(end) => Err(RecoveryError::Truncated { end, applied }),
            None => Ok(()),
        }
    }
}

/// Whether the log goes on from a state up to entry `index`.
fn check_contiguous(index: u64, wal: &Wal) -> Result<(), RecoveryError> {
    match wal.state().purged {
        Some(purged) if purged.index > index => Err(RecoveryError::Gap {
            index,
            first: purged.index + 1,
        }),
        _ => Ok(()),
    }
}

/// Finds the newest state: the rows', or the newest snapshot's. `log` is what will be replayed on it, if it can be
/// used. Blocks.
pub(crate) fn recover(
    data: &DataDir,
    snapshots: &SnapshotStore,
    log: Option<&Wal>,
) -> Result<Recovered, RecoveryError> {
    let corrupt = snapshots.corrupt().into_iter();
    let mut corruption: Vec<String> = corrupt
        .map(|it| {
            format!(
                "{}: {}; used an older snapshot",
                it.path.display(),
                it.reason
            )
        })
        .collect();
    let marker = CorruptionMarker::load(data)?;
    if marker.is_some() {
        corruption.push(BACKEND_DISCARDED.to_owned());
        Backend::wipe(data)?;
    }
    if marker == Some(CorruptionMarker::Backend) {
        CorruptionMarker::clear(data)?;
    }
    let snapshot = snapshots.newest();
    let snapshot_index = snapshot.as_ref().map_or(0, store_disk::Snapshot::index);
    let is_redundant = log.is_some_and(|log| check_contiguous(snapshot_index, log).is_ok());
    let (backend, backend_state) = open_backend(data, is_redundant, &mut corruption)?;
    let backend_index = backend_state
        .as_ref()
        .map_or(0, |found| found.state.applied_index());

    let log_index = log.map_or(0, |log| last_index(&log.state()));
    // No damage: rows are written behind the log, so a crash leaves them older.
    if backend_state.is_some() && backend_index < log_index {
        tracing::info!(
            rows = backend_index,
            log = log_index,
            "the rows are older than the log; rebuilding what they lack from snapshot and log"
        );
    }

    let (state, source, backend_state) = match (backend_state, snapshot) {
        (Some(backend_state), _) if backend_index >= snapshot_index => (
            backend_state.state.clone(),
            RecoverySource::Backend,
            Some(backend_state),
        ),
        // What the rows hold is an earlier state of the same log: they need only what came since.
        (backend_state, Some(snapshot)) => (
            State::from_snapshot(&snapshot)?,
            RecoverySource::Snapshot,
            backend_state,
        ),
        (_, None) => (State::empty(), RecoverySource::Empty, None),
    };
    let index = state.applied_index();
    for reason in &corruption {
        tracing::warn!(fault = reason, "found damage, and recovered");
    }
    let recovery = Recovery {
        source,
        index,
        corruption,
    };
    Ok(Recovered {
        state,
        backend,
        backend_state,
        recovery,
        marked_corrupt: marker == Some(CorruptionMarker::State),
    })
}

/// `is_spare`: snapshot and log hold all that is in the rows.
fn open_backend(
    data: &DataDir,
    is_redundant: bool,
    corruption: &mut Vec<String>,
) -> Result<(Backend, Option<BackendState>), RecoveryError> {
    let reason = match Backend::open(data) {
        Ok((backend, loaded)) => match decode_state(loaded) {
            Ok(backend_state) => return Ok((backend, backend_state)),
            Err(reason) => Some(reason),
        },
        Err(error) => rebuild_reason(error, is_redundant)?,
    };
    corruption.extend(reason.map(|reason| format!("{reason}; rebuilt them from snapshot and log")));
    Backend::wipe(data)?;
    let (backend, _) = Backend::open(data)?;
    Ok((backend, None))
}

/// What is wrong with rows that can be wiped; an error if they must not be.
fn rebuild_reason(
    error: BackendError,
    is_redundant: bool,
) -> Result<Option<String>, RecoveryError> {
    match error {
        BackendError::Unfinished { .. } | BackendError::Corrupt { .. } => {
            Ok(Some(error.to_string()))
        }
        BackendError::Io { ref source, .. }
            if is_redundant && source.kind() == io::ErrorKind::TimedOut =>
        {
            Ok(Some(error.to_string()))
        }
        // A node that goes back to the older version needs nobody's help. But what is left nowhere else, the newer one
        // can still read.
        BackendError::Newer { found, known, .. } if is_redundant => {
            tracing::warn!(
                found,
                known,
                "the rows are of a newer format; rebuilt them from snapshot and log"
            );
            Ok(None)
        }
        BackendError::Newer { .. } | BackendError::Io { .. } => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_stand_still_are_kept_where_nothing_else_is_left() {
        let unread = |kind: io::ErrorKind| BackendError::Io {
            action: "read",
            path: "rows".into(),
            source: kind.into(),
        };
        assert!(rebuild_reason(unread(io::ErrorKind::TimedOut), true).is_ok());
        assert!(rebuild_reason(unread(io::ErrorKind::TimedOut), false).is_err());
        assert!(rebuild_reason(unread(io::ErrorKind::WouldBlock), true).is_err());
    }

    #[test]
    fn newer_rows_are_no_damage_and_are_kept_where_nothing_else_is_left() {
        let newer = || BackendError::Newer {
            path: "rows".into(),
            found: 2,
            known: 1,
        };
        assert!(matches!(rebuild_reason(newer(), true), Ok(None)));
        let refused = rebuild_reason(newer(), false).unwrap_err().to_string();
        assert!(refused.contains("run the newer skein"), "{refused}");
    }
}
