//! Scheduled snapshots: saves the store to a backup directory and prunes old files.
//!
//! Each node with a schedule saves its own copy, so losing a machine does not lose the backups.
//! Snapshots never use the disk space that the store needs, and other files in the directory are
//! left alone.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use chrono::DateTime;
use model::NodeName;
use store_disk::{Archive, PartialFile};
use store_raft::{PendingArchive, Store};

use crate::base::options::SnapshotSchedule;
use crate::base::state::store::StoreHandle;

/// A snapshot is skipped if it would leave less free space than this, which the store may need.
const RESERVED_BYTES: u64 = 256 << 20;
/// The delay after a failure, unless the interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(300);
/// The longest sleep, because the wall clock may be adjusted.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

const EXTENSION: &str = ".skein";

/// The results of scheduled snapshots, for metrics.
#[derive(Debug, Default)]
pub(crate) struct BackupStats {
    /// When the last snapshot was saved, in seconds since the Unix epoch; 0 if none since the
    /// start.
    pub(crate) saved_unix: AtomicI64,
    pub(crate) failures: AtomicI64,
}

/// Saves snapshots of the store under the node's `name`; never returns.
pub(crate) async fn run(
    schedule: SnapshotSchedule,
    name: NodeName,
    store: StoreHandle,
    stats: Arc<BackupStats>,
) {
    let store = store.opened().await;
    // Do not snapshot a state that is still catching up.
    store.caught_up().await;
    let backup_dir = BackupDir {
        dir: schedule.dir.clone(),
        name,
    };
    let mut failed_at = None;
    let mut saved_at: Option<Instant> = None;
    loop {
        let attempts = Attempts {
            since_success: saved_at.map(|at| at.elapsed()),
            failed_at,
        };
        let delay = backup_dir.time_until_due(&schedule, SystemTime::now(), attempts);
        if !delay.is_zero() {
            tokio::time::sleep(delay.min(POLL_INTERVAL)).await;
            continue;
        }
        let saved = attempt(&store, backup_dir.clone(), schedule.keep).await;
        failed_at = saved.is_err().then(SystemTime::now);
        match saved {
            Ok((path, bytes)) => {
                saved_at = Some(Instant::now());
                let now = seconds(SystemTime::now());
                let now = i64::try_from(now).unwrap_or(i64::MAX);
                stats.saved_unix.store(now, Ordering::Relaxed);
                tracing::info!(path = %path.display(), bytes, "saved a snapshot");
            }
            Err(error) => {
                stats.failures.fetch_add(1, Ordering::Relaxed);
                let dir = backup_dir.dir.display();
                tracing::error!(
                    fault = %error,
                    %dir,
                    "failed to save a scheduled snapshot; check free space and permissions"
                );
            }
        }
    }
}

async fn attempt(store: &Store, backup_dir: BackupDir, keep: usize) -> io::Result<(PathBuf, u64)> {
    let archive = store.archive().await;
    let work = move || {
        let path = backup_dir.write(&archive, SystemTime::now())?;
        backup_dir.prune(keep)?;
        Ok((path, archive.bytes()))
    };
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(io::Error::other)?
}

/// The recent attempts of this process to save a snapshot.
#[derive(Debug, Clone, Copy, Default)]
struct Attempts {
    /// Measured on the monotonic clock.
    since_success: Option<Duration>,
    /// Set if the last attempt failed.
    failed_at: Option<SystemTime>,
}

/// One node's snapshots in a directory that other nodes may share.
#[derive(Debug, Clone)]
struct BackupDir {
    dir: PathBuf,
    name: NodeName,
}

impl BackupDir {
    /// The time until the next snapshot is due. File times are used only before the first attempt,
    /// because they may come from another clock, as on a network drive.
    fn time_until_due(
        &self,
        schedule: &SnapshotSchedule,
        now: SystemTime,
        attempts: Attempts,
    ) -> Duration {
        // A time in the future means that a clock is or was wrong; treat it as overdue.
        let since = |then: SystemTime| now.duration_since(then).unwrap_or(schedule.interval);
        let retry = RETRY_DELAY.min(schedule.interval);
        if let Some(failed) = attempts.failed_at {
            return retry.saturating_sub(since(failed));
        }
        if let Some(saved) = attempts.since_success {
            return schedule.interval.saturating_sub(saved);
        }
        // If the directory is unreadable, the write reports that.
        let newest = self.files().ok().and_then(|mut files| files.pop());
        let saved = newest.and_then(|path| fs::metadata(path).ok()?.modified().ok());
        saved.map_or(Duration::ZERO, |saved| {
            schedule.interval.saturating_sub(since(saved))
        })
    }

    /// Writes and verifies a snapshot atomically. Blocks.
    fn write(&self, archive: &PendingArchive, now: SystemTime) -> io::Result<PathBuf> {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&self.dir)?;
        self.remove_leftovers()?;
        check_free_space(&self.dir, archive.bytes())?;
        let stamp = timestamp(seconds(now));
        let path = self.dir.join(format!("{}-{stamp}{EXTENSION}", self.name));
        let file = archive.write(PartialFile::create(&path)?)?;
        file.sync()?;
        // Verify the file by reading it back.
        Archive::open(file.path()).map_err(|error| io::Error::other(error.to_string()))?;
        file.finish(&path)?;
        Ok(path)
    }

    /// Removes the partial files that this node left behind when it was killed.
    fn remove_leftovers(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            // They are named `.<final name>.<pid>.part`.
            let name = path.file_name().and_then(|name| name.to_str());
            let stem = name
                .and_then(|name| name.strip_prefix('.')?.strip_suffix(".part"))
                .and_then(|stem| Some(stem.rsplit_once('.')?.0));
            if stem.is_some_and(|stem| self.is_own_file(stem.as_ref())) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Removes all but the newest `keep`.
    fn prune(&self, keep: usize) -> io::Result<()> {
        let files = self.files()?;
        let surplus = files.len().saturating_sub(keep);
        files[..surplus].iter().try_for_each(fs::remove_file)
    }

    /// This node's snapshots, oldest first.
    fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path.file_name().is_some_and(|name| self.is_own_file(name)) {
                files.push(path);
            }
        }
        files.sort();
        Ok(files)
    }

    fn is_own_file(&self, file: &std::ffi::OsStr) -> bool {
        let stamp = file.to_str().and_then(|file| {
            let rest = file.strip_prefix(self.name.as_str())?;
            rest.strip_prefix('-')?.strip_suffix(EXTENSION)
        });
        let digit_or = |at: usize, byte: u8| match at {
            8 => byte == b'T',
            15 => byte == b'Z',
            _ => byte.is_ascii_digit(),
        };
        stamp.is_some_and(|stamp| {
            let mut bytes = stamp.bytes().enumerate();
            stamp.len() == 16 && bytes.all(|(at, byte)| digit_or(at, byte))
        })
    }
}

fn check_free_space(dir: &Path, bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::statvfs(dir)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if free >= bytes.saturating_add(RESERVED_BYTES) {
        return Ok(());
    }
    let text = format!(
        "{} MiB are free, but the snapshot needs {} MiB and {} MiB are reserved for the store",
        free >> 20,
        bytes.div_ceil(1 << 20),
        RESERVED_BYTES >> 20
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, text))
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Formats a time as `20261121T170500Z`, which sorts chronologically.
fn timestamp(unix: u64) -> String {
    let time = i64::try_from(unix)
        .ok()
        .and_then(DateTime::from_timestamp_secs);
    time.unwrap_or_default()
        .format("%Y%m%dT%H%M%SZ")
        .to_string()
}

#[cfg(test)]
mod tests {
    use model::NodeId;
    use store_mvcc::Image;

    use super::*;

    fn backup_dir(dir: &Path) -> BackupDir {
        BackupDir {
            dir: dir.to_owned(),
            name: "n1".parse().unwrap(),
        }
    }

    fn archive() -> PendingArchive {
        let image = Image::default();
        PendingArchive::new(image, 1, None, NodeId(1), SystemTime::now())
    }

    fn at(unix: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(unix)
    }

    #[test]
    fn formats_timestamps() {
        assert_eq!(timestamp(0), "19700101T000000Z");
        assert_eq!(timestamp(951_782_399), "20000228T235959Z");
        assert_eq!(timestamp(951_782_400), "20000229T000000Z");
        assert_eq!(timestamp(1_709_251_199), "20240229T235959Z");
        assert_eq!(timestamp(1_735_689_599), "20241231T235959Z");
        assert_eq!(timestamp(4_107_542_400), "21000301T000000Z");
    }

    #[test]
    fn pruning_keeps_the_newest_snapshots_and_unrelated_files() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("made");
        let backups = backup_dir(&dir);
        for day in 0..5 {
            let path = backups.write(&archive(), at(day * 86_400)).unwrap();
            assert!(Archive::open(&path).is_ok());
        }
        let others = [
            "n1-x-19700101T000000Z.skein",
            "n2-19700101T000000Z.skein",
            "n1-1.skein",
            "n1-19700101T000000Z.skein.old",
        ];
        for name in others {
            fs::write(dir.join(name), "x").unwrap();
        }
        let leftover = dir.join(".n1-19700101T000000Z.skein.77.part");
        fs::write(&leftover, "x").unwrap();
        backups.write(&archive(), at(4 * 86_400)).unwrap();
        assert!(!leftover.exists());
        backups.prune(2).unwrap();
        let remaining = backups.files().unwrap();
        let names: Vec<_> = remaining
            .iter()
            .map(|path| path.file_name().unwrap())
            .collect();
        assert_eq!(
            names,
            ["n1-19700104T000000Z.skein", "n1-19700105T000000Z.skein"]
        );
        assert!(others.iter().all(|name| dir.join(name).exists()));
    }

    #[test]
    fn a_snapshot_is_due_one_interval_after_the_last() {
        let temp = tempfile::tempdir().unwrap();
        let backups = backup_dir(temp.path());
        let schedule = SnapshotSchedule {
            dir: temp.path().to_owned(),
            interval: Duration::from_secs(3_600),
            keep: 3,
        };
        let now = SystemTime::now();
        let never = Attempts::default();
        assert_eq!(
            backups.time_until_due(&schedule, now, never),
            Duration::ZERO
        );
        // A snapshot from an earlier run counts too.
        backups.write(&archive(), now).unwrap();
        let delay = backups.time_until_due(&schedule, now + Duration::from_secs(600), never);
        assert!(
            delay > Duration::from_secs(2_900) && delay <= schedule.interval,
            "{delay:?}"
        );
        let later = now + Duration::from_secs(3_700);
        assert_eq!(
            backups.time_until_due(&schedule, later, never),
            Duration::ZERO
        );
        // A failure is not retried immediately.
        assert_eq!(
            backups.time_until_due(
                &schedule,
                later,
                Attempts {
                    failed_at: Some(later),
                    ..never
                }
            ),
            RETRY_DELAY
        );
        // If the clock is behind the file times, the newest file is in the future.
        let before = now - Duration::from_secs(60);
        assert_eq!(
            backups.time_until_due(&schedule, before, never),
            Duration::ZERO
        );
        let saved = Attempts {
            since_success: Some(Duration::from_secs(600)),
            ..never
        };
        assert_eq!(
            backups.time_until_due(&schedule, before, saved).as_secs(),
            3_000
        );
    }

    #[test]
    fn reserves_disk_space_for_the_store() {
        let temp = tempfile::tempdir().unwrap();
        let error = check_free_space(temp.path(), u64::MAX).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(
            error.to_string().contains("reserved for the store"),
            "{error}"
        );
        check_free_space(temp.path(), 0).unwrap();
    }
}
