//! Whether an open file still has its name.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Whether `path` has been shown to lead to no file, or to another one than `file`. An error that
/// proves neither, such as a lack of descriptors, does not count.
pub(crate) fn is_displaced(file: &File, path: &Path) -> bool {
    is_at(file, path).map_or_else(
        |error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
        |is_there| !is_there,
    )
}

fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    let own = file.metadata()?;
    let is_own = |found: Metadata| (found.dev(), found.ino()) == (own.dev(), own.ino());
    // Overlay and network file systems may number a path differently from its open file, so only
    // two open files can show a difference.
    Ok(is_own(fs::metadata(path)?) || is_own(File::open(path)?.metadata()?))
}
