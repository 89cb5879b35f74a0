//! The results of scheduled snapshots, for metrics and `skein doctor`.

use std::path::PathBuf;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use model::reason::Explanation;
use node_trust::secrets::envelope::KeyEnvelope;
use node_trust::secrets::missing::Undecryptable;
use parking_lot::Mutex;
use store_mvcc::Image;

use super::directory::{VerifiedFile, seconds};

/// What the task that saves the snapshots publishes.
#[derive(Debug, Default)]
pub struct BackupStats {
    /// When the last snapshot was saved, in seconds since the Unix epoch; 0 if none since the
    /// start.
    pub saved_unix: AtomicI64,
    pub failures: AtomicI64,
    status: Mutex<Option<BackupStatus>>,
}

/// A node's schedule, and how it is going.
#[derive(Debug, Clone)]
pub struct BackupStatus {
    pub interval: Duration,
    /// The newest verified snapshot of this mesh, which may be from before the node started.
    pub last: Option<LastBackup>,
    /// Set if the last attempt failed.
    pub error: Option<String>,
}

/// A verified snapshot.
#[derive(Debug, Clone)]
pub struct LastBackup {
    pub path: PathBuf,
    pub saved_unix: u64,
    pub restorable: Restorable,
    pub has_recovery_key: bool,
}

/// Whether a snapshot restores with nothing but the recovery key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Restorable {
    Yes,
    /// The cause and the remedy.
    No(Explanation),
}

impl BackupStats {
    /// Returns `None` on a node without a schedule.
    pub fn status(&self) -> Option<BackupStatus> {
        self.status.lock().clone()
    }

    pub(super) fn publish(&self, status: &BackupStatus) {
        *self.status.lock() = Some(status.clone());
    }
}

impl LastBackup {
    /// `image` is the mesh's current state, which shows whether it needs data keys at all. Blocks.
    pub(super) fn of(file: &VerifiedFile, image: &Image) -> Self {
        let envelope = KeyEnvelope::of(&file.info);
        let has_recovery_key = envelope.is_some();
        let problem = match envelope {
            Some(envelope) => envelope.missing.map(|missing| {
                Explanation::new(format!("this server lacked the data key of {missing}"), "check that it reaches the leader, and apply any Secret whose key is lost again")
            }),
            None => Undecryptable::find(image, None).summary().map(|_| {
                Explanation::new(
                    "it was saved without a recovery key, so it needs a copy of `data-keys` from the \
                     same time",
                    "run `skein snapshot key create FILE`",
                )
            }),
        };
        Self {
            path: file.path.clone(),
            saved_unix: seconds(file.info.taken),
            restorable: problem.map_or(Restorable::Yes, Restorable::No),
            has_recovery_key,
        }
    }
}
