//! Scheduled snapshots: saves the store to a backup directory and prunes old files.
//!
//! Each node with a schedule saves its own copy, so losing a machine does not lose the backups.

mod directory;
mod status;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use node_base::blocking;
use node_base::options::SnapshotSchedule;
use node_base::state::info::NodeInfo;
use node_base::state::store::StoreHandle;
use node_trust::secrets::data_keys::DataKeys;
use node_trust::secrets::envelope::{KeyEnvelope, recovery_key};
use store_raft::Store;
use tokio::time::{sleep, timeout};

pub use self::directory::RESERVED_BYTES;
use self::directory::{Attempts, BackupDir, VerifiedFile, seconds};
pub use self::status::{BackupStats, Restorable};
pub(crate) use self::status::{BackupStatus, LastBackup};

/// The longest sleep, because the wall clock may be adjusted.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How often to look for new keys. Watching the store instead would cost a wake-up per write.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The task that saves one node's snapshots.
pub struct ScheduledSnapshots {
    pub schedule: SnapshotSchedule,
    pub info: Arc<NodeInfo>,
    pub keys: DataKeys,
    pub stats: Arc<BackupStats>,
    /// Whether this node has yet to write the first records of a mesh with the built-in CA.
    pub is_founding: bool,
}

/// The last snapshot.
struct Saved {
    backup: LastBackup,
    envelope: Option<KeyEnvelope>,
    /// The version of the data keys before it was taken; `None` if an earlier process took it.
    keys_version: Option<usize>,
}

impl Saved {
    async fn new(file: VerifiedFile, store: &Store, keys_version: Option<usize>) -> Self {
        let image = store.image();
        blocking::run(move || Self {
            backup: LastBackup::of(&file, &image),
            envelope: KeyEnvelope::of(&file.info),
            keys_version,
        })
        .await
    }
}

impl ScheduledSnapshots {
    /// Never returns.
    pub async fn run(self, store: StoreHandle) {
        let mut status = BackupStatus {
            interval: self.schedule.interval,
            last: None,
            error: None,
        };
        self.stats.publish(&status);
        let store = store.opened().await;
        self.wait_for_complete_state(&store).await;
        let earlier = self.with_directory(BackupDir::modified).await;
        let mut last = self.find_last(&store).await;
        let (mut saved_at, mut failed_at) = (None::<Instant>, None);
        loop {
            status.last = last.as_ref().map(|last| last.backup.clone());
            self.stats.publish(&status);
            let attempts = Attempts {
                since_success: saved_at.map(|at| at.elapsed()),
                failed_at,
                earlier,
            };
            let delay = attempts.time_until_due(&self.schedule, SystemTime::now());
            let early = async {
                while failed_at.is_some()
                    || last.as_ref().is_some_and(|it| self.is_current(it, &store))
                {
                    sleep(KEY_POLL_INTERVAL).await;
                }
            };
            if timeout(delay.min(POLL_INTERVAL), early).await.is_err() && !delay.is_zero() {
                continue;
            }
            let saved = self.save(&store).await;
            self.report(&saved);
            failed_at = saved.is_err().then(SystemTime::now);
            status.error = saved.as_ref().err().map(io::Error::to_string);
            if let Ok(saved) = saved {
                (last, saved_at) = (Some(saved), Some(Instant::now()));
            }
        }
    }

    /// The only access to the directory, which may be on a mount that hangs.
    async fn with_directory<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BackupDir) -> T + Send + 'static,
    ) -> T {
        let directory = BackupDir {
            dir: self.schedule.dir.clone(),
            name: self.info.options.name.clone(),
        };
        let subject = format!("snapshots in {}", directory.dir.display());
        blocking::run_detached(&subject, move || work(&directory)).await
    }

    fn keys_version(&self) -> usize {
        *self.keys.changes().borrow()
    }

    async fn wait_for_complete_state(&self, store: &Store) {
        store.caught_up().await;
        if self.is_founding {
            // That is the last step of founding. An error means that the store has stopped.
            let mut images = store.images();
            let _ = images.wait_for(|image| image.auth().is_enabled()).await;
        }
    }

    /// The snapshot that an earlier process saved of this mesh.
    async fn find_last(&self, store: &Store) -> Option<Saved> {
        let mesh_id = store.mesh_id();
        let newest = self.with_directory(move |directory| {
            if let files @ 1.. = directory.count_foreign(mesh_id) {
                tracing::warn!(
                    files,
                    dir = %directory.dir.display(),
                    "the snapshot directory has backups of another mesh, which are never pruned; \
                     if this machine lost its disk, use `skein snapshot restore`"
                );
            }
            directory.newest()
        });
        let file = newest.await.filter(|file| file.info.mesh_id == mesh_id)?;
        Some(Saved::new(file, store, None).await)
    }

    /// False if the recovery key has changed, or a data key that `last` lacks may have arrived.
    fn is_current(&self, last: &Saved, store: &Store) -> bool {
        let Some(key) = recovery_key(&store.image()) else {
            return true;
        };
        last.envelope.as_ref().is_some_and(|envelope| {
            envelope.recovery_key == key.id()
                && (envelope.missing.is_none() || last.keys_version == Some(self.keys_version()))
        })
    }

    async fn save(&self, store: &Store) -> io::Result<Saved> {
        let keys_version = Some(self.keys_version());
        let archive = store.archive().await;
        let keep = self.schedule.keep;
        let write = move |directory: &BackupDir| {
            let file = directory.write(&archive, SystemTime::now())?;
            directory.prune(&file, keep)?;
            tracing::info!(path = %file.path.display(), bytes = file.info.bytes, "saved a snapshot");
            io::Result::Ok(file)
        };
        let file = self.with_directory(write).await?;
        Ok(Saved::new(file, store, keys_version).await)
    }

    fn report(&self, result: &io::Result<Saved>) {
        match result {
            Ok(Saved { backup, .. }) => {
                let now = i64::try_from(seconds(SystemTime::now())).unwrap_or(i64::MAX);
                self.stats.saved_unix.store(now, Ordering::Relaxed);
                let path = backup.path.display().to_string();
                if let Restorable::No(reason) = &backup.restorable {
                    tracing::warn!(path, %reason, "the snapshot lacks data keys");
                }
                self.info
                    .audit
                    .record("SaveSnapshot", serde_json::json!({ "path": path }));
            }
            Err(error) => {
                self.stats.failures.fetch_add(1, Ordering::Relaxed);
                tracing::error!(
                    %error,
                    dir = %self.schedule.dir.display(),
                    "failed to save a scheduled snapshot; check free space and permissions"
                );
            }
        }
    }
}
