//! Atomic file replacement: a reader sees all of the old bytes or all of the new ones.
//!
//! The temporary file has a fixed name, so crashes leave at most one behind. In return, a file may
//! have only one writer at a time; where there can be several, they hold [`lock_dir`].
//!
//! All functions block. None writes through a link, so root can use them in another user's
//! directory.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The suffix of files that are still being written. Any that are found at startup can be removed.
pub const TEMP_SUFFIX: &str = ".tmp";

/// Replaces or creates the file at `path`, readable only by its owner from the first byte on. After
/// `Ok`, the new content survives a power failure.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    publish(&write_temp(path, bytes, File::sync_all)?, path)
}

/// Like [`replace`], but every user can read the file, whatever the umask is.
pub fn replace_world_readable(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp = write_temp(path, bytes, |file| {
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.sync_all()
    })?;
    publish(&temp, path)
}

/// Like [`replace`], but does not wait for the disk. The file survives a crash of the process, and
/// may be damaged by a power failure.
pub fn replace_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::rename(write_temp(path, bytes, |_| Ok(()))?, path)
}

/// Renames a synced temporary file to its final name, and makes the rename durable.
pub fn publish(temp: &Path, path: &Path) -> io::Result<()> {
    fs::rename(temp, path)?;
    sync_parent(path)
}

/// Excludes other threads and processes that lock this directory, until the result is dropped.
pub fn lock_dir(path: &Path) -> io::Result<File> {
    let directory = File::open(path)?;
    directory.lock()?;
    Ok(directory)
}

/// Makes a directory's entries durable. A file's own fsync does not cover its name.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes the creation, renaming or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_dir(parent(path))
}

/// The directory that contains `path`, or `.` for a bare file name.
fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// The temporary path that `path` is written to before it is published.
pub fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TEMP_SUFFIX);
    PathBuf::from(name)
}

fn write_temp(
    path: &Path,
    bytes: &[u8],
    finish: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<PathBuf> {
    let temp = temp_path(path);
    // A leftover could be a link, or have another mode.
    if let Err(error) = fs::remove_file(&temp)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(&temp)?;
    if let Err(error) = file.write_all(bytes).and_then(|()| finish(&file)) {
        // The disk may be full, so release the space.
        let _ = fs::remove_file(&temp);
        return Err(error);
    }
    Ok(temp)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    type Replace = fn(&Path, &[u8]) -> io::Result<()>;

    const VARIANTS: [(Replace, u32); 3] = [
        (replace, 0o600),
        (replace_world_readable, 0o644),
        (replace_unsynced, 0o600),
    ];

    #[test]
    fn a_replacement_has_its_own_mode_and_leaves_no_temporary_file() {
        for (replace, mode) in VARIANTS {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("f");
            for old in [&path, &temp_path(&path)] {
                fs::write(old, "longer than the new content").unwrap();
                fs::set_permissions(old, Permissions::from_mode(0o666)).unwrap();
            }
            replace(&path, b"new").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"new");
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, mode);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn links_are_replaced_and_not_followed() {
        for (replace, _) in VARIANTS {
            let dir = tempfile::tempdir().unwrap();
            let (path, other) = (dir.path().join("f"), dir.path().join("other"));
            fs::write(&other, "kept").unwrap();
            symlink(&other, &path).unwrap();
            symlink(&other, temp_path(&path)).unwrap();
            replace(&path, b"new").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"new");
            assert_eq!(fs::read(&other).unwrap(), b"kept");
        }
    }

    #[test]
    fn a_failed_write_keeps_the_old_file_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        replace(&path, b"old").unwrap();
        write_temp(&path, b"new", |_| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn writers_that_lock_the_directory_do_not_interfere() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("f");
        std::thread::scope(|scope| {
            for writer in 0..4 {
                scope.spawn(move || {
                    for _ in 0..50 {
                        let _lock = lock_dir(parent(path)).unwrap();
                        replace_unsynced(path, &[writer; 100]).unwrap();
                        assert_eq!(fs::read(path).unwrap(), [writer; 100]);
                    }
                });
            }
        });
    }
}
