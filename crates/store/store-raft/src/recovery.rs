//! Startup recovery: loads the newer of the backend and the latest snapshot, and reports any
//! corruption.
//!
//! openraft replays the log on top. A state that the log does not connect to is rejected.

use std::io;

use store_disk::{Backend, BackendError, CorruptionMarker, DataDir, SnapshotStore, Wal};

use crate::backend::{BackendState, applied_index, decode_state};
use crate::error::StartError;
use crate::log::{last_index, truncated_at};
use crate::snapshot::Values;
use crate::state_machine::State;

/// Where the state was loaded from at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoverySource {
    /// There was no state: the node is new.
    Empty,
    /// The backend.
    Backend,
    /// A snapshot.
    Snapshot,
}

/// How the store recovered its state at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// Where the state came from; the log was replayed on top.
    pub source: RecoverySource,
    /// The last log index in that source, or 0 for none.
    pub index: u64,
    /// The corruption that was found and worked around, as messages.
    pub corruption: Vec<String>,
}

/// Reported when the corruption marker caused the backend to be discarded.
const BACKEND_DISCARDED: &str = "the backend held a state that differed from the other members'; rebuilt it from the \
     snapshot and the log";

/// An error from recovering the state.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecoveryError {
    #[error(
        "there is a gap before the log: it starts at entry {first}, but the backend and \
         snapshots end at {index}; this node rejoins automatically as a new member when a \
         majority of the other members responds; if there are no others, restore a backup with \
         `skein snapshot restore`"
    )]
    Gap { index: u64, first: u64 },
    #[error(
        "the log is corrupt: it ends at entry {end}, but entry {applied} was applied, so entries \
         are lost; this node rejoins automatically as a new member when a majority of the other \
         members responds; if there are no others, `skein recover` continues from the applied \
         state"
    )]
    Truncated { end: u64, applied: u64 },
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error("failed to read the snapshots: {0}; check the disk and its mount")]
    Io(#[from] io::Error),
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

/// The result of recovery.
pub(crate) struct Recovered {
    pub(crate) state: State,
    pub(crate) backend: Option<Backend>,
    /// The state in the backend, if it can be updated incrementally.
    pub(crate) backend_state: Option<BackendState>,
    pub(crate) recovery: Recovery,
    /// Whether the state failed a corruption check before the restart and still needs repair.
    pub(crate) marked_corrupt: bool,
}

impl Recovered {
    /// Checks that the log connects to the state, so that it can be replayed.
    pub(crate) fn check_no_gap(&self, wal: &Wal) -> Result<(), RecoveryError> {
        check_contiguous(self.state.applied_index(), wal)
    }

    /// Checks that the log extends to the state. Otherwise acknowledged entries are lost, and
    /// openraft would continue past the gap.
    pub(crate) fn check_not_truncated(&self, wal: &Wal) -> Result<(), RecoveryError> {
        // A state received for a repair may be ahead of the log.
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

/// Checks that the log connects to a state at `index`.
fn check_contiguous(index: u64, wal: &Wal) -> Result<(), RecoveryError> {
    match wal.state().purged {
        Some(purged) if purged.index > index => Err(RecoveryError::Gap {
            index,
            first: purged.index + 1,
        }),
        _ => Ok(()),
    }
}

/// Loads the newer of the backend and the latest snapshot. `log` is the log that will be replayed
/// on it, if that is usable. Blocks.
pub(crate) fn recover(
    data: &DataDir,
    snapshots: &SnapshotStore,
    log: Option<&Wal>,
    has_backend: bool,
) -> Result<Recovered, RecoveryError> {
    let corrupt = snapshots.corrupt().into_iter();
    let mut corruption: Vec<String> = corrupt
        .map(|file| {
            format!(
                "{}: {}; used an older snapshot",
                file.path.display(),
                file.reason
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
    let (backend, backend_state) = match has_backend {
        true => open_backend(data, snapshot_index, is_redundant, &mut corruption)?,
        false => (None, None),
    };
    let backend_index = backend_state
        .as_ref()
        .map_or(0, |found| found.state.applied_index());

    let log_index = log.map_or(0, |log| last_index(&log.state()));
    // This is normal after a crash, because the backend is written after the log.
    if backend_state.is_some() && backend_index < log_index {
        tracing::info!(
            backend_index,
            log = log_index,
            "the backend is behind the log; catching up from the snapshot and the log"
        );
    }

    let (state, source) = match (&backend_state, snapshot) {
        (Some(found), _) => (found.state.clone(), RecoverySource::Backend),
        (None, Some(snapshot)) => (
            State::from_snapshot(&snapshot, Values::Copied)?,
            RecoverySource::Snapshot,
        ),
        (None, None) => (State::empty(), RecoverySource::Empty),
    };
    let index = state.applied_index();
    for reason in &corruption {
        tracing::warn!(error = reason, "recovered from corruption on disk");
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

/// A backend that ends before `snapshot_index` is closed again, so that only one state is in memory.
/// Its files stay until the backend's task replaces them.
/// `is_redundant` means that the snapshot and the log cover everything in the backend.
fn open_backend(
    data: &DataDir,
    snapshot_index: u64,
    is_redundant: bool,
    corruption: &mut Vec<String>,
) -> Result<(Option<Backend>, Option<BackendState>), RecoveryError> {
    let reason = match Backend::open(data) {
        Ok((_, loaded)) if applied_index(&loaded).is_some_and(|it| it < snapshot_index) => {
            return Ok((None, None));
        }
        Ok((backend, loaded)) => match decode_state(loaded) {
            Ok(backend_state) => return Ok((Some(backend), backend_state)),
            Err(reason) => Some(reason),
        },
        Err(error) => rebuild_reason(error, is_redundant)?,
    };
    corruption
        .extend(reason.map(|reason| format!("{reason}; rebuilt it from the snapshot and the log")));
    Backend::wipe(data)?;
    // The store must open on a full disk. The backend's task tries again, and reports a lasting error.
    let backend = Backend::open(data).ok().map(|(backend, _)| backend);
    Ok((backend, None))
}

/// Decides whether the backend may be wiped after `error`. Returns the corruption to report, if
/// any, or an error if it must be kept.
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
        BackendError::Io { ref source, .. } if is_redundant && store_disk::is_disk_full(source) => {
            Ok(None)
        }
        // A downgraded node can rebuild on its own. But if the backend is the only copy, keep it,
        // because the newer version can still read it.
        BackendError::Newer { found, known, .. } if is_redundant => {
            tracing::warn!(
                found,
                known,
                "the backend has a newer format; rebuilt it from the snapshot and the log"
            );
            Ok(None)
        }
        BackendError::Newer { .. } | BackendError::Io { .. } => Err(error.into()),
    }
}

/// Opens the snapshots of a data directory. Blocks.
pub(crate) fn open_snapshots(data: &DataDir) -> Result<SnapshotStore, StartError> {
    SnapshotStore::open(data).map_err(|error| match error.kind() {
        io::ErrorKind::Unsupported => StartError::Version(error.to_string()),
        _ => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_a_stalled_backend_if_it_is_the_only_copy() {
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
    fn a_newer_backend_is_not_corruption_and_is_kept_if_it_is_the_only_copy() {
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
