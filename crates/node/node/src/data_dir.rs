//! Opens the data directory, and hands it from one run of the control plane to the next.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use store_disk::{DataDir, OpenError};

use crate::error::RunError;

/// How long the tasks of the previous run may take to release the directory.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a node rejoins its mesh as a new member.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RejoinCause {
    CorruptLog,
    /// It has committed entries that the leader lacks.
    Divergence,
    /// The autopilot removed it while it was away.
    LongAbsence,
}

/// Opens the directory, first completing any replacement that a crash interrupted.
pub(crate) fn open(path: &Path) -> Result<DataDir, RunError> {
    if DataDir::finish_replacement(path)?.is_some() {
        tracing::warn!(
            "completed an interrupted replacement of the data directory; the previous contents are \
             in a subdirectory"
        );
    }
    Ok(DataDir::open(path)?)
}

/// Installs the identity that `rejoin::prepare` staged, and moves the old contents to a
/// subdirectory.
pub(crate) async fn replace(path: &Path, cause: RejoinCause) -> Result<(), RunError> {
    let (prefix, contents, keep_until) = match cause {
        RejoinCause::CorruptLog => ("damaged", "the corrupt log", "the node is healthy"),
        RejoinCause::Divergence => (
            store_raft::DIVERGED_PREFIX,
            "the writes that the mesh has lost",
            "you have recovered them",
        ),
        RejoinCause::LongAbsence => (
            "outdated",
            "the log of a membership that has ended",
            "the node is healthy",
        ),
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let name = format!("{prefix}-{}", now.unwrap_or_default().as_secs());
    let moved_to = path.join(&name);
    let data_dir = open_when_unlocked(path).await?;
    let replaced = tokio::task::spawn_blocking(move || data_dir.replace(&name)).await;
    replaced.map_err(std::io::Error::other)??;
    tracing::warn!(
        moved_to = %moved_to.display(),
        "moved {contents} aside and rejoining the mesh as a new member; delete that directory \
         once {keep_until}"
    );
    Ok(())
}

/// Waits until nothing in this process has the directory open.
pub(crate) async fn wait_until_unlocked(path: &Path) -> Result<(), RunError> {
    drop(open_when_unlocked(path).await?);
    Ok(())
}

async fn open_when_unlocked(path: &Path) -> Result<DataDir, OpenError> {
    let deadline = Instant::now() + UNLOCK_TIMEOUT;
    loop {
        match DataDir::open(path) {
            Err(OpenError::InUse { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}
