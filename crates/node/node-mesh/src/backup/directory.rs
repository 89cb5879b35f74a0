//! The files of scheduled snapshots.
//!
//! Snapshots never use the disk space that the store needs, and other files in the directory are
//! left alone.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use chrono::DateTime;
use model::{MeshId, NodeName};
use node_base::options::SnapshotSchedule;
use store_disk::{Archive, PartialFile};
use store_raft::{ArchiveInfo, ArchivePosition, PendingArchive};

/// A snapshot is skipped if it would leave less free space than this, which the store may need.
pub const RESERVED_BYTES: u64 = 256 << 20;
/// The delay after a failure, unless the interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(300);

const EXTENSION: &str = ".skein";

/// A snapshot that was read from the disk, and whose checksums match.
pub(super) struct VerifiedFile {
    pub(super) path: PathBuf,
    pub(super) info: ArchiveInfo,
}

/// The recent attempts of this process to save a snapshot.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Attempts {
    /// Measured on the monotonic clock.
    pub(super) since_success: Option<Duration>,
    /// Set if the last attempt failed.
    pub(super) failed_at: Option<SystemTime>,
    /// [`BackupDir::modified`] at the start.
    pub(super) earlier: Option<SystemTime>,
}

impl Attempts {
    /// The time until the next snapshot is due. A file's time is used only before the first
    /// attempt, because it may come from another clock, as on a network drive.
    pub(super) fn time_until_due(self, schedule: &SnapshotSchedule, now: SystemTime) -> Duration {
        // A time in the future means that a clock is or was wrong; treat it as overdue.
        let since = |then: SystemTime| now.duration_since(then).unwrap_or(schedule.interval);
        let retry = RETRY_DELAY.min(schedule.interval);
        if let Some(failed) = self.failed_at {
            return retry.saturating_sub(since(failed));
        }
        let age = self.since_success.or_else(|| self.earlier.map(since));
        age.map_or(Duration::ZERO, |age| schedule.interval.saturating_sub(age))
    }
}

/// One node's snapshots in a directory that other nodes may share.
#[derive(Debug, Clone)]
pub(super) struct BackupDir {
    pub(super) dir: PathBuf,
    pub(super) name: NodeName,
}

impl BackupDir {
    /// When the newest snapshot was written. If the directory is unreadable, the next write reports
    /// that. Blocks.
    pub(super) fn modified(&self) -> Option<SystemTime> {
        let newest = self.files().ok()?.pop()?;
        fs::metadata(newest).ok()?.modified().ok()
    }

    /// Writes and verifies a snapshot atomically. Blocks.
    pub(super) fn write(
        &self,
        archive: &PendingArchive,
        now: SystemTime,
    ) -> io::Result<VerifiedFile> {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&self.dir)?;
        self.remove_leftovers()?;
        check_free_space(&self.dir, archive.bytes())?;
        let stamp = timestamp(seconds(now));
        let path = self.dir.join(format!("{}-{stamp}{EXTENSION}", self.name));
        let file = archive.write(PartialFile::create(&path)?)?.close()?;
        let info = verify(file.path())?;
        file.finish(&path)?;
        Ok(VerifiedFile { path, info })
    }

    /// The newest snapshot, unless it is damaged. Blocks.
    pub(super) fn newest(&self) -> Option<VerifiedFile> {
        let path = self.files().ok()?.pop()?;
        let info = verify(&path).inspect_err(|error| {
            tracing::warn!(%error, path = %path.display(), "the last snapshot is unusable");
        });
        Some(VerifiedFile {
            info: info.ok()?,
            path,
        })
    }

    /// Removes the partial files that this node left behind when it was killed.
    fn remove_leftovers(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            // They are named `.<final name>.<unique part>.part`.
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

    /// Keeps `keep` snapshots of the mesh of `saved`: that one, and those with the most history.
    /// A name or a time would not tell the last backup of a lost mesh from one of an empty mesh.
    pub(super) fn prune(&self, saved: &VerifiedFile, keep: usize) -> io::Result<()> {
        let mut others = self.positions()?;
        others.retain(|(path, it)| it.mesh_id == saved.info.mesh_id && *path != saved.path);
        others.sort_by_key(|(_, position)| position.index);
        others.truncate((others.len() + 1).saturating_sub(keep));
        others
            .iter()
            .try_for_each(|(path, _)| fs::remove_file(path))
    }

    /// The number of snapshots with this node's name that are from other meshes. Blocks.
    pub(super) fn count_foreign(&self, own: Option<MeshId>) -> usize {
        let all = self.positions().unwrap_or_default();
        all.iter().filter(|(_, it)| it.mesh_id != own).count()
    }

    /// What each of this node's snapshots holds, if that can be read.
    fn positions(&self) -> io::Result<Vec<(PathBuf, ArchivePosition)>> {
        let read = |path: PathBuf| ArchivePosition::read(&path).ok().map(|it| (path, it));
        Ok(self.files()?.into_iter().filter_map(read).collect())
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

/// Reads every byte, but does not load the state, which would double the node's memory.
fn verify(path: &Path) -> io::Result<ArchiveInfo> {
    let archive = Archive::open(path).map_err(io::Error::other)?;
    ArchiveInfo::of(&archive).map_err(io::Error::other)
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

pub(super) fn seconds(time: SystemTime) -> u64 {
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
            let path = backups.write(&archive(), at(day * 86_400)).unwrap().path;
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
        let saved = backups.write(&archive(), at(4 * 86_400)).unwrap();
        assert!(!leftover.exists());
        backups.prune(&saved, 2).unwrap();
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
        let at_start = || Attempts {
            earlier: backups.modified(),
            ..Attempts::default()
        };
        assert_eq!(at_start().time_until_due(&schedule, now), Duration::ZERO);
        // A snapshot from an earlier run counts too.
        backups.write(&archive(), now).unwrap();
        let never = at_start();
        let delay = never.time_until_due(&schedule, now + Duration::from_secs(600));
        assert!(
            delay > Duration::from_secs(2_900) && delay <= schedule.interval,
            "{delay:?}"
        );
        let later = now + Duration::from_secs(3_700);
        assert_eq!(never.time_until_due(&schedule, later), Duration::ZERO);
        // A failure is not retried immediately.
        let failed = Attempts {
            failed_at: Some(later),
            ..never
        };
        assert_eq!(failed.time_until_due(&schedule, later), RETRY_DELAY);
        // If the clock is behind the file times, the newest file is in the future.
        let before = now - Duration::from_secs(60);
        assert_eq!(never.time_until_due(&schedule, before), Duration::ZERO);
        let saved = Attempts {
            since_success: Some(Duration::from_secs(600)),
            ..never
        };
        assert_eq!(saved.time_until_due(&schedule, before).as_secs(), 3_000);
    }

    #[test]
    fn a_damaged_file_does_not_count_as_the_last_backup() {
        let temp = tempfile::tempdir().unwrap();
        let backups = backup_dir(temp.path());
        let saved = backups.write(&archive(), at(0)).unwrap();
        assert_eq!(backups.newest().unwrap().info, saved.info);
        let mut bytes = fs::read(&saved.path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&saved.path, bytes).unwrap();
        assert!(backups.newest().is_none());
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

    #[test]
    fn pruning_goes_by_mesh_and_history_instead_of_the_clock() {
        let temp = tempfile::tempdir().unwrap();
        let backups = backup_dir(temp.path());
        // Mesh 1 is lost. Mesh 2 starts with a clock that is ahead.
        for (mesh, index, time) in [
            (1, 90, 1),
            (1, 91, 2),
            (2, 1, 800),
            (2, 2, 900),
            (2, 3, 3),
            (2, 4, 4),
        ] {
            let archive = PendingArchive::new(
                Image::default(),
                index,
                Some(MeshId(mesh)),
                NodeId(1),
                at(time),
            );
            backups
                .prune(&backups.write(&archive, at(time)).unwrap(), 2)
                .unwrap();
        }
        let kept = backups.positions().unwrap();
        assert_eq!(
            Vec::from_iter(kept.iter().map(|(_, it)| it.index)),
            [90, 91, 3, 4]
        );
        assert_eq!(backups.count_foreign(Some(MeshId(2))), 2);
    }
}
