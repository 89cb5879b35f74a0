//! What a node starts from.
//!
//! Owns the choice between rows and snapshot, and the tale of what was damaged. The log is replayed
//! on top of it by openraft. Never goes on from a state that the log does not reach.

use std::io;

use store_disk::{DataDir, Doubt, Rows, RowsError, SnapshotStore, Wal};

use crate::backend::{InRows, state_of};
use crate::log::{cut_short, reach};
use crate::state_machine::State;

/// Where a store's state came from when it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// There was none: a new node.
    Nothing,
    /// The applied rows.
    Rows,
    /// A snapshot.
    Snapshot,
}

/// How a store found its state when it started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// Where the state came from; the log was replayed on top.
    pub source: Source,
    /// Up to which log entry that source went; 0 for none.
    pub index: u64,
    /// What was damaged, and was rebuilt or done without.
    pub damage: Vec<String>,
}

/// What is told of rows that were not read, because they were known to be wrong.
const DOUBTED: &str = "the rows are of a state that differed from the other members'; rebuilt them \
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
    Short { end: u64, applied: u64 },
    #[error(transparent)]
    Rows(#[from] RowsError),
    #[error("cannot read the snapshots: {0}; check the disk and its mount")]
    Io(#[from] io::Error),
}

/// What recovery hands over.
pub(crate) struct Recovered {
    pub(crate) state: State,
    pub(crate) rows: Rows,
    /// The state that the rows hold, if they hold the one to start from.
    pub(crate) in_rows: Option<InRows>,
    pub(crate) recovery: Recovery,
    /// Whether the state was found to be wrong before, and must come from another member.
    pub(crate) in_doubt: bool,
}

impl Recovered {
    /// The state must touch the log, or nothing can be replayed on it.
    pub(crate) fn check_reach(&self, wal: &Wal) -> Result<(), RecoveryError> {
        reaches(self.state.applied_index(), wal)
    }

    /// The log must reach the state, or entries are lost that this node had promised to others.
    /// openraft would go on behind the hole.
    pub(crate) fn check_log(&self, wal: &Wal) -> Result<(), RecoveryError> {
        // The state that heals this member may be ahead of its log.
        if self.in_doubt {
            return Ok(());
        }
        let applied = self.state.applied_index();
        match cut_short(wal, applied)? {
            Some(end) => Err(RecoveryError::Short { end, applied }),
            None => Ok(()),
        }
    }
}

/// Whether the log goes on from a state up to entry `index`.
fn reaches(index: u64, wal: &Wal) -> Result<(), RecoveryError> {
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
    let damaged = snapshots.damaged().into_iter();
    let mut damage: Vec<String> = damaged
        .map(|it| {
            format!(
                "{}: {}; used an older snapshot",
                it.path.display(),
                it.fault
            )
        })
        .collect();
    let doubt = Doubt::load(data)?;
    if doubt.is_some() {
        damage.push(DOUBTED.to_owned());
        Rows::wipe(data)?;
    }
    if doubt == Some(Doubt::Rows) {
        Doubt::clear(data)?;
    }
    let snapshot = snapshots.newest();
    let snapshot_index = snapshot.as_ref().map_or(0, store_disk::Snapshot::index);
    let is_spare = log.is_some_and(|log| reaches(snapshot_index, log).is_ok());
    let (rows, in_rows) = open_rows(data, is_spare, &mut damage)?;
    let rows_index = in_rows.as_ref().map_or(0, |it| it.state.applied_index());

    let log_index = log.map_or(0, |log| reach(&log.state()));
    // No damage: rows are written behind the log, so a crash leaves them older.
    if in_rows.is_some() && rows_index < log_index {
        tracing::info!(
            rows = rows_index,
            log = log_index,
            "the rows are older than the log; rebuilding what they lack from snapshot and log"
        );
    }

    let (state, source, in_rows) = match (in_rows, snapshot) {
        (Some(in_rows), _) if rows_index >= snapshot_index => {
            (in_rows.state.clone(), Source::Rows, Some(in_rows))
        }
        // What the rows hold is an earlier state of the same log: they need only what came since.
        (in_rows, Some(snapshot)) => (State::of_snapshot(&snapshot)?, Source::Snapshot, in_rows),
        (_, None) => (State::empty(), Source::Nothing, None),
    };
    let index = state.applied_index();
    for fault in &damage {
        tracing::warn!(fault, "found damage, and recovered");
    }
    let recovery = Recovery {
        source,
        index,
        damage,
    };
    Ok(Recovered {
        state,
        rows,
        in_rows,
        recovery,
        in_doubt: doubt == Some(Doubt::State),
    })
}

/// `is_spare`: snapshot and log hold all that is in the rows.
fn open_rows(
    data: &DataDir,
    is_spare: bool,
    damage: &mut Vec<String>,
) -> Result<(Rows, Option<InRows>), RecoveryError> {
    let fault = match Rows::open(data) {
        Ok((rows, loaded)) => match state_of(loaded) {
            Ok(in_rows) => return Ok((rows, in_rows)),
            Err(fault) => Some(fault),
        },
        Err(error) => fault_of(error, is_spare)?,
    };
    damage.extend(fault.map(|fault| format!("{fault}; rebuilt them from snapshot and log")));
    Rows::wipe(data)?;
    let (rows, _) = Rows::open(data)?;
    Ok((rows, None))
}

/// What is wrong with rows that can be wiped; an error if they must not be.
fn fault_of(error: RowsError, is_spare: bool) -> Result<Option<String>, RecoveryError> {
    match error {
        RowsError::Unfinished { .. } | RowsError::Damaged { .. } => Ok(Some(error.to_string())),
        RowsError::Io { ref source, .. }
            if is_spare && source.kind() == io::ErrorKind::TimedOut =>
        {
            Ok(Some(error.to_string()))
        }
        // A node that goes back to the older version needs nobody's help. But what is left nowhere else, the newer one
        // can still read.
        RowsError::Newer { found, known, .. } if is_spare => {
            tracing::warn!(
                found,
                known,
                "the rows are of a newer format; rebuilt them from snapshot and log"
            );
            Ok(None)
        }
        RowsError::Newer { .. } | RowsError::Io { .. } => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_stand_still_are_kept_where_nothing_else_is_left() {
        let unread = |kind: io::ErrorKind| RowsError::Io {
            action: "read",
            path: "rows".into(),
            source: kind.into(),
        };
        assert!(fault_of(unread(io::ErrorKind::TimedOut), true).is_ok());
        assert!(fault_of(unread(io::ErrorKind::TimedOut), false).is_err());
        assert!(fault_of(unread(io::ErrorKind::WouldBlock), true).is_err());
    }

    #[test]
    fn newer_rows_are_no_damage_and_are_kept_where_nothing_else_is_left() {
        let newer = || RowsError::Newer {
            path: "rows".into(),
            found: 2,
            known: 1,
        };
        assert!(matches!(fault_of(newer(), true), Ok(None)));
        let refused = fault_of(newer(), false).unwrap_err().to_string();
        assert!(refused.contains("run the newer skein"), "{refused}");
    }
}
