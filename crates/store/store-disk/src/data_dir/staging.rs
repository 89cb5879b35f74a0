//! Creates a data directory from an existing state, atomically.
//!
//! A marker file keeps the directory from being opened until it is complete. A directory that holds
//! anything else is never modified.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{
    DataDir, IDENTITY_FILE, LOCK_FILE, OpenError, STATE_FILES, UNFINISHED_FILE, acquire_lock,
    create, open_error,
};
use crate::file::durable;

/// The contents of the marker file, for an operator who finds it.
const MARKER_TEXT: &str = "\
skein is making this data directory from a snapshot, or was and never finished: then do it again, or
empty the directory.
";

/// Exists at the root of a dedicated file system, which still counts as empty.
const LOST_AND_FOUND: &str = "lost+found";

/// An error from creating or replacing the contents of a data directory.
#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    /// The directory is not empty.
    #[error(
        "{path} is not empty (it contains `{found}`); choose an empty directory, or move its \
         contents away"
    )]
    NotEmpty {
        /// The directory.
        path: PathBuf,
        /// One of its entries.
        found: String,
    },
    /// The directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A write failed.
    #[error("failed to write {path} ({source}); check disk space and permissions, then try again")]
    Io {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// A data directory that cannot be opened until [`StagedDataDir::finish`] is called.
#[derive(Debug)]
pub struct StagedDataDir {
    data: DataDir,
}

impl DataDir {
    /// Starts a data directory with a new identity. The directory must be absent or empty;
    /// leftovers of an earlier attempt are removed.
    ///
    /// # Errors
    /// [`StagingError`]. A directory that is not empty is left unchanged.
    pub fn stage(path: impl AsRef<Path>) -> Result<StagedDataDir, StagingError> {
        let path = path.as_ref().to_owned();
        check_empty(&path)?;
        create(&path)?;
        let lock = acquire_lock(&path)?;
        // Check again under the lock, in case another process got there first.
        check_empty(&path)?;
        let fail = |source| StagingError::Io {
            path: path.clone(),
            source,
        };
        atomic_file::replace(&path.join(UNFINISHED_FILE), MARKER_TEXT.as_bytes()).map_err(fail)?;
        for name in STATE_FILES.iter().chain([&IDENTITY_FILE]) {
            remove(&path.join(name)).map_err(fail)?;
        }
        let data = Self::with_lock(path, lock)?;
        Ok(StagedDataDir { data })
    }
}

impl StagedDataDir {
    /// The directory to populate.
    pub fn data(&self) -> &DataDir {
        &self.data
    }

    /// Removes the marker, which makes this an ordinary data directory.
    ///
    /// # Errors
    /// An I/O error. The directory then stays unfinished.
    pub fn finish(self) -> Result<(), StagingError> {
        let path = self.data.path();
        atomic_file::sync_dir(path)
            .and_then(|()| durable::remove_file(&path.join(UNFINISHED_FILE)))
            .map_err(|source| StagingError::Io {
                path: path.to_owned(),
                source,
            })
    }
}

/// Checks that the directory holds nothing, or only the leftovers of an earlier attempt.
fn check_empty(path: &Path) -> Result<(), StagingError> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(open_error("read", path, path, error).into()),
    };
    let fail = |source| StagingError::Io {
        path: path.to_owned(),
        source,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.push(entry.map_err(fail)?.file_name());
    }
    if names.iter().any(|name| name == UNFINISHED_FILE) {
        return Ok(());
    }
    let found = names
        .iter()
        .find(|name| *name != LOCK_FILE && *name != LOST_AND_FOUND);
    match found {
        None => Ok(()),
        Some(found) => Err(StagingError::NotEmpty {
            path: path.to_owned(),
            found: found.to_string_lossy().into_owned(),
        }),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use model::MeshId;

    use super::*;

    #[test]
    fn cannot_be_opened_until_finished() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("data");
        let staged = DataDir::stage(&path).unwrap();
        staged.data().save_mesh(MeshId(7)).unwrap();
        let id = staged.data().identity();
        drop(staged);
        let unfinished = DataDir::open(&path).unwrap_err();
        assert!(
            matches!(unfinished, OpenError::Unfinished { .. }),
            "{unfinished}"
        );

        // A second attempt keeps nothing of the first.
        let staged = DataDir::stage(&path).unwrap();
        assert_eq!(staged.data().mesh(), None);
        assert_ne!(staged.data().identity(), id);
        staged.data().save_mesh(MeshId(8)).unwrap();
        staged.finish().unwrap();
        let data = DataDir::open(&path).unwrap();
        assert_eq!(data.mesh(), Some(MeshId(8)));
    }

    #[test]
    fn leaves_a_non_empty_directory_unchanged() {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("letter"), "dear").unwrap();
        let error = DataDir::stage(temp.path()).unwrap_err();
        assert!(error.to_string().contains("letter"), "{error}");
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 1);

        let used = temp.path().join("used");
        drop(DataDir::open(&used).unwrap());
        let error = DataDir::stage(&used).unwrap_err();
        assert!(error.to_string().contains("identity"), "{error}");
    }

    #[test]
    fn a_dedicated_file_system_counts_as_empty() {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir(temp.path().join(LOST_AND_FOUND)).unwrap();
        DataDir::stage(temp.path()).unwrap().finish().unwrap();
        DataDir::open(temp.path()).unwrap();
        assert!(temp.path().join(LOST_AND_FOUND).is_dir());
    }

    #[test]
    fn only_one_process_can_stage_a_directory() {
        let temp = tempfile::tempdir().unwrap();
        let staged = DataDir::stage(temp.path()).unwrap();
        let error = DataDir::stage(temp.path()).unwrap_err();
        assert!(matches!(error, StagingError::Open(OpenError::InUse { .. })));
        staged.finish().unwrap();
    }
}
