//! File and directory operations that survive a power failure.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The suffix of files that are still being written. Any that are found at startup can be removed.
pub(crate) const TEMP_SUFFIX: &str = ".tmp";

const OWNER_ONLY: u32 = 0o700;

/// Atomically replaces or creates the file at `path`, readable only by its owner from the first
/// byte on.
///
/// After a crash the file holds either all of the old bytes or all of the new ones; after `Ok` it
/// holds the new ones. The caller must ensure that there is only one writer per file.
///
/// # Errors
/// An I/O error. The old file is then still in place.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp = temp_path(path);
    // A temporary file left by a crash could have another mode.
    remove_file(&temp)?;
    let mut options = File::options();
    options.write(true).create_new(true);
    options.mode(0o600);
    let mut file = options.open(&temp)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    publish(&temp, path)
}

/// Renames a synced temporary file to its final name, and makes the rename durable.
pub(crate) fn publish(temp: &Path, path: &Path) -> io::Result<()> {
    fs::rename(temp, path)?;
    sync_parent(path)
}

/// Removes a file durably. A missing file is not an error.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Creates the directory durably if it does not exist, and restricts it to its owner: the data
/// directory itself may have been created world-readable.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(OWNER_ONLY).create(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let mode = fs::metadata(path)?.permissions().mode();
            if mode & 0o077 != 0
                && let Err(chmod_error) =
                    fs::set_permissions(path, Permissions::from_mode(OWNER_ONLY))
            {
                // Another user owns it and gives this process access through the group.
                tracing::warn!(fault = %chmod_error, path = %path.display(), "failed to restrict the directory's permissions; other users may read its \
                     contents");
            }
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Makes a directory's entries durable. A file's own fsync does not cover its name.
pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// The temporary path that `path` is written to before it is published.
pub(crate) fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TEMP_SUFFIX);
    PathBuf::from(name)
}

/// The directory that contains `path`, or `.` for a bare file name.
pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    sync_dir(parent(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        replace_file(&path, b"one").unwrap();
        replace_file(&path, b"two").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_replaced_file_is_owner_only() {
        use std::os::unix::fs::PermissionsExt;

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        // Both the leftover temporary file and the old file are world-readable.
        fs::write(temp_path(&path), "half").unwrap();
        fs::write(&path, "old").unwrap();
        replace_file(&path, b"new").unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(
            (fs::read(&path).unwrap(), mode & 0o777),
            (b"new".to_vec(), 0o600)
        );
    }

    #[test]
    fn new_and_existing_directories_become_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        let made = dir.path().join("made");
        fs::create_dir(&made).unwrap();
        fs::set_permissions(&made, Permissions::from_mode(0o755)).unwrap();
        for path in [made, dir.path().join("new")] {
            create_dir(&path).unwrap();
            assert_eq!(
                fs::metadata(&path).unwrap().permissions().mode() & 0o777,
                0o700
            );
        }
    }

    #[test]
    fn removing_a_missing_file_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        remove_file(&dir.path().join("absent")).unwrap();
    }
}
