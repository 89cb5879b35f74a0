//! Changes to files and folders that survive a power cut.
//!
//! Owns the order of writes that makes a replacement atomic. Never interprets what it writes.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Ends the names of files that are still being written; whoever finds one may remove it.
pub(crate) const TEMP_SUFFIX: &str = ".tmp";

/// The rights at a folder that others have nothing to do with.
const OWNER_ONLY: u32 = 0o700;

/// Replaces the file at `path` by one that holds `bytes`, or creates it. Nobody but its owner may read it, from its
/// first byte on.
///
/// After a crash at any moment the file holds either all of the old bytes or all of the new ones;
/// after `Ok` it holds the new ones. Callers see to it that nobody else writes the same file.
///
/// # Errors
/// What the file system reports; the old file is then still in place.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp = temp_path(path);
    // One that a crash left could have another mode.
    remove_file(&temp)?;
    let mut options = File::options();
    options.write(true).create_new(true);
    options.mode(0o600);
    let mut file = options.open(&temp)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    publish(&temp, path)
}

/// Gives a synced temporary file its final name and makes the name itself durable.
pub(crate) fn publish(temp: &Path, path: &Path) -> io::Result<()> {
    fs::rename(temp, path)?;
    sync_parent(path)
}

/// Removes a file, durably. A file that is absent already is no error.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Creates the folder unless it exists, durably. Nobody but its owner gets in: the data directory may have been made
/// by somebody else, for all to read.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(OWNER_ONLY).create(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let mode = fs::metadata(path)?.permissions().mode();
            if mode & 0o077 != 0
                && let Err(chmod_error) =
                    fs::set_permissions(path, Permissions::from_mode(OWNER_ONLY))
            {
                // It is somebody else's, who lets this process in by its group.
                tracing::warn!(fault = %chmod_error, path = %path.display(), "others may read what is in this folder");
            }
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Makes the names in a folder durable: a file's own fsync does not cover its name.
pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Where the file of this name is written before it is published.
pub(crate) fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TEMP_SUFFIX);
    PathBuf::from(name)
}

/// The folder that holds `path`; the current one for a bare name.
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
    fn a_private_file_is_its_owners_alone() {
        use std::os::unix::fs::PermissionsExt;

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        // What a crash left, and the file before, were open to all.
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
    fn a_folder_is_its_owners_alone_whoever_made_it() {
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
    fn removing_what_is_absent_is_no_error() {
        let dir = tempfile::tempdir().unwrap();
        remove_file(&dir.path().join("absent")).unwrap();
    }
}
