//! Replaces the contents of a data directory, atomically.
//!
//! The new contents are staged in one subdirectory and the old ones are moved to another, never
//! deleted. A marker file records the phase, so that an interrupted swap can be resumed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::sightings::SIGHTINGS_FILE;
use super::{
    DataDir, IDENTITY_FILE, OpenError, REPLACING_FILE, STATE_FILES, StagingError, UNFINISHED_FILE,
    acquire_lock,
};
use crate::file::durable;

/// The subdirectory in which the new contents are staged.
const REPLACEMENT_DIR: &str = "recovered";

/// Swapped in addition to [`STATE_FILES`].
const OTHER_SWAPPED_FILES: [&str; 4] = [
    IDENTITY_FILE,
    SIGHTINGS_FILE,
    "rows.opening",
    "rows.written",
];

/// The progress of a swap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The old contents are being moved to the backup directory.
    MoveOut,
    /// The new contents are being moved into place.
    MoveIn,
}

impl DataDir {
    /// Returns the empty subdirectory in which to stage replacement contents with
    /// [`DataDir::stage`].
    ///
    /// # Errors
    /// An I/O error from removing an earlier attempt.
    pub fn replacement_dir(&self) -> io::Result<PathBuf> {
        let path = self.path().join(REPLACEMENT_DIR);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(path),
        }
    }

    /// Waits up to `timeout` until this is the only handle in the process, and returns whether it
    /// is. The log and the backend can take a moment to release theirs.
    pub fn wait_until_exclusive(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while std::sync::Arc::strong_count(&self.inner) > 1 {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }

    /// Swaps in the finished contents of [`DataDir::replacement_dir`], and moves the old contents
    /// to the subdirectory `backup_dir`. Once started, the directory cannot be opened until this
    /// call or [`DataDir::finish_replacement`] completes.
    ///
    /// # Errors
    /// An I/O error.
    pub fn replace(self, backup_dir: &str) -> Result<(), StagingError> {
        let path = self.path().to_owned();
        let result = write_marker(&path, Phase::MoveOut, backup_dir)
            .and_then(|()| swap(&path, Phase::MoveOut, backup_dir));
        result.map_err(|source| StagingError::Io { path, source })
    }

    /// Stages a replacement for [`DataDir::replace`]: a new node of the same mesh, with no log. A
    /// member that lost entries or votes it had acknowledged must never use its old id again.
    /// Blocks.
    ///
    /// # Errors
    /// An I/O error. The current contents are unchanged.
    pub fn prepare_new_identity(&self) -> Result<(), StagingError> {
        let fail = |source| StagingError::Io {
            path: self.path().to_owned(),
            source,
        };
        let staged = Self::stage(self.replacement_dir().map_err(fail)?)?;
        if let Some(mesh) = self.mesh() {
            let saved = staged.data().save_mesh(mesh);
            saved.map_err(|error| fail(io::Error::other(error)))?;
        }
        staged.finish()
    }

    /// Completes an interrupted swap, if there was one, and returns the name of the subdirectory
    /// with the old contents. The directory must not be in use.
    ///
    /// # Errors
    /// See [`DataDir::replace`].
    pub fn finish_replacement(path: &Path) -> Result<Option<String>, StagingError> {
        if !path.join(REPLACING_FILE).exists() {
            return Ok(None);
        }
        let _lock = acquire_lock(path)?;
        let fail = |source| StagingError::Io {
            path: path.to_owned(),
            source,
        };
        let marker = path.join(REPLACING_FILE);
        let text = fs::read_to_string(&marker).map_err(fail)?;
        let (phase, backup_dir) = parse_marker(&text).ok_or_else(|| OpenError::Corrupt {
            path: marker,
            reason: "it does not record the progress of the replacement".to_owned(),
        })?;
        swap(path, phase, backup_dir).map_err(fail)?;
        Ok(Some(backup_dir.to_owned()))
    }
}

fn write_marker(path: &Path, phase: Phase, backup_dir: &str) -> io::Result<()> {
    let keyword = match phase {
        Phase::MoveOut => "out",
        Phase::MoveIn => "in",
    };
    let text = format!(
        "{keyword} {backup_dir}\nThe content of this data directory is being exchanged. If that was interrupted, \
         the node finishes it when it starts.\n"
    );
    atomic_file::replace(&path.join(REPLACING_FILE), text.as_bytes())
}

fn parse_marker(text: &str) -> Option<(Phase, &str)> {
    let (keyword, backup_dir) = text.lines().next()?.split_once(' ')?;
    let is_plain_name = !backup_dir.is_empty() && !backup_dir.contains('/') && backup_dir != "..";
    let phase = match keyword {
        "out" => Phase::MoveOut,
        "in" => Phase::MoveIn,
        _ => return None,
    };
    is_plain_name.then_some((phase, backup_dir))
}

/// Runs the swap from `phase` on. Every step is idempotent.
fn swap(path: &Path, phase: Phase, backup_dir: &str) -> io::Result<()> {
    let (old, new) = (path.join(backup_dir), path.join(REPLACEMENT_DIR));
    if phase == Phase::MoveOut {
        durable::create_dir(&old)?;
        move_content(path, &old)?;
        write_marker(path, Phase::MoveIn, backup_dir)?;
    }
    move_content(&new, path)?;
    match fs::remove_dir_all(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => atomic_file::sync_dir(path)?,
    }
    durable::remove_file(&path.join(REPLACING_FILE))
}

fn move_content(from: &Path, to: &Path) -> io::Result<()> {
    for name in STATE_FILES.iter().chain(&OTHER_SWAPPED_FILES) {
        match fs::rename(from.join(name), to.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    atomic_file::sync_dir(to)?;
    if from.exists() {
        atomic_file::sync_dir(from)?;
    }
    Ok(())
}

impl OpenError {
    /// Returns an error if a marker file shows that the directory is incomplete.
    pub(super) fn unfinished(path: &Path) -> Option<Self> {
        let marked = |marker: &&&str| path.join(marker).exists();
        let marker = [&UNFINISHED_FILE, &REPLACING_FILE]
            .into_iter()
            .find(marked)?;
        Some(Self::Unfinished {
            path: path.to_owned(),
            marker,
        })
    }
}

#[cfg(test)]
mod tests {
    use model::MeshId;

    use super::*;

    fn prepared(path: &Path) -> DataDir {
        let data = DataDir::open(path).unwrap();
        data.save_mesh(MeshId(1)).unwrap();
        fs::create_dir(path.join("wal")).unwrap();
        fs::write(path.join("wal/old"), "o").unwrap();
        let staged = DataDir::stage(data.replacement_dir().unwrap()).unwrap();
        staged.data().save_mesh(MeshId(2)).unwrap();
        staged.finish().unwrap();
        data
    }

    fn check(path: &Path, old: model::NodeId) {
        let data = DataDir::open(path).unwrap();
        assert_eq!(data.mesh(), Some(MeshId(2)));
        assert_ne!(data.identity().node_id, old);
        assert!(!path.join("wal").exists() && !path.join(REPLACEMENT_DIR).exists());
        assert_eq!(fs::read(path.join("kept/wal/old")).unwrap(), b"o");
        drop(data);
        let kept = DataDir::open(path.join("kept")).unwrap();
        assert_eq!(
            (kept.identity().node_id, kept.mesh()),
            (old, Some(MeshId(1)))
        );
    }

    #[test]
    fn installs_the_new_contents_and_keeps_the_old() {
        let temp = tempfile::tempdir().unwrap();
        let data = prepared(temp.path());
        let old = data.identity().node_id;
        data.replace("kept").unwrap();
        check(temp.path(), old);
        assert_eq!(DataDir::finish_replacement(temp.path()).unwrap(), None);
    }

    #[test]
    fn a_new_identity_keeps_the_mesh_id_and_cached_config() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path();
        let data = DataDir::open(path).unwrap();
        data.save_mesh(MeshId(1)).unwrap();
        fs::write(path.join("log-begun"), "").unwrap();
        fs::write(path.join("last-known-good.json"), "{}").unwrap();
        let old = data.identity().node_id;
        data.prepare_new_identity().unwrap();
        data.replace("kept").unwrap();
        let data = DataDir::open(path).unwrap();
        assert_eq!(data.mesh(), Some(MeshId(1)));
        assert_ne!(data.identity().node_id, old);
        assert!(!path.join("log-begun").exists() && path.join("kept/log-begun").exists());
        assert!(
            path.join("last-known-good.json").exists(),
            "the cached config is kept"
        );
    }

    #[test]
    fn resumes_a_swap_interrupted_at_any_step() {
        // Interrupt after each rename, in both phases.
        for cut in 0..12 {
            let temp = tempfile::tempdir().unwrap();
            let path = temp.path();
            let data = prepared(path);
            let old = data.identity().node_id;
            drop(data);
            write_marker(path, Phase::MoveOut, "kept").unwrap();
            durable::create_dir(&path.join("kept")).unwrap();
            let names: Vec<_> = STATE_FILES.iter().chain(&OTHER_SWAPPED_FILES).collect();
            let mut left = cut;
            let mut step = |from: &Path, to: &Path| {
                for name in &names {
                    if left > 0 && from.join(name).exists() {
                        fs::rename(from.join(name), to.join(name)).unwrap();
                        left -= 1;
                    }
                }
                left > 0
            };
            if step(path, &path.join("kept")) {
                write_marker(path, Phase::MoveIn, "kept").unwrap();
                step(&path.join(REPLACEMENT_DIR), path);
            }
            let error = DataDir::open(path).unwrap_err();
            assert!(matches!(error, OpenError::Unfinished { .. }), "{error}");
            assert!(DataDir::stage(path).is_err(), "staging is rejected");
            assert!(DataDir::finish_replacement(path).unwrap().is_some());
            check(path, old);
        }
    }
}
