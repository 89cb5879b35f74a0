//! Errors from opening or updating a data directory.

use std::io;
use std::path::PathBuf;

/// An error from opening a data directory. Every message includes a remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The path, or one of its components, is a file.
    #[error("{path} is not a directory; choose another data directory")]
    NotADirectory {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory cannot be created or written.
    #[error(
        "the data directory {path} is not writable ({source}); give its owner write permission, \
         or choose another directory"
    )]
    NotWritable {
        /// The data directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "the data directory {path} is in use by {holder}; stop that process, or choose another \
         directory"
    )]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The other process, according to the lock file.
        holder: String,
    },
    /// Creating or replacing the directory's contents was interrupted.
    #[error(
        "the data directory {path} was left incomplete by an interrupted command (see the file \
         `{marker}` in it); run that command again"
    )]
    Unfinished {
        /// The data directory.
        path: PathBuf,
        /// The name of the marker file.
        marker: &'static str,
    },
    /// A file was written by a newer binary.
    #[error(
        "{path} has format version {found}, but this binary supports up to {known}; run the \
         newer skein that wrote it"
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u16,
        /// The newest version that this binary supports.
        known: u16,
    },
    /// A file is corrupt, or a required file is missing.
    #[error(
        "{path} is corrupt ({reason}); move the data directory away; if the mesh has other \
         members, `skein node --join` rejoins as a new member and receives the data from them"
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// Any other I/O error.
    #[error("failed to {action} {path} ({source}); check the disk and its mount")]
    Io {
        /// The operation that failed, as a verb.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// An error from saving the mesh id or the bootstrap commitment.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// A different value was saved earlier and cannot be replaced.
    #[error(
        "this node already has the {what} {current} and cannot accept {requested}; to bootstrap \
         or join another mesh, start with an empty data directory"
    )]
    Conflict {
        /// `mesh id` or `bootstrap commitment`.
        what: &'static str,
        /// The saved value.
        current: String,
        /// The value that the caller tried to save.
        requested: String,
    },
    /// The write failed. The previous value is still in place.
    #[error("failed to save {path} ({source}); check the disk and its mount")]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}
