//! Measures and removes sled's files, which its threads may be changing.

use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long sled's threads may keep writing to a directory that is being removed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The size of the files below `dir`.
pub(super) fn size(dir: &Path) -> u64 {
    let size_of = |entry: DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size(&entry.path()),
        metadata => metadata.map_or(0, |it| it.len()),
    };
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(size_of)
        .sum()
}

/// Removes `dir` if it exists, and frees its space even while sled has its main file open.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    let main_file = File::options().write(true).open(dir.join("db"));
    with_retries(|| fs::remove_dir_all(dir))?;
    match main_file {
        Ok(file) if file.metadata().is_ok_and(|it| it.nlink() == 0) => file.set_len(0),
        _ => Ok(()),
    }
}

pub(super) fn with_retries(mut remove: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let started = Instant::now();
    loop {
        match remove() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error)
                if error.kind() == io::ErrorKind::DirectoryNotEmpty
                    && started.elapsed() < CLEANUP_TIMEOUT =>
            {
                std::thread::sleep(Duration::from_millis(10));
            }
            result => return result,
        }
    }
}
