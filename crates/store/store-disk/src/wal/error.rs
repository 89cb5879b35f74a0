//! Errors from opening the log.

use std::io;
use std::path::{Path, PathBuf};

/// An error from opening the log. Every message includes a remedy.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// Data that was durable is missing or changed. The node no longer knows which entries and
    /// votes it acknowledged, so it must not continue under its current id.
    #[error(
        "the log is corrupt: {path} at offset {offset}: {reason}; this node rejoins \
         automatically as a new member when a majority of the other members responds; if there \
         are no others, `skein recover` continues from the applied state"
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The byte offset of the first invalid data.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
    /// A segment was written by a newer binary.
    #[error(
        "{path} has format version {found}, but this binary supports up to {known}; run the \
         newer skein that wrote it"
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// The segment's format version.
        found: u32,
        /// The newest version that this binary supports.
        known: u32,
    },
    /// The configured segment size is out of range.
    #[error("invalid segment size {0}: use between 4096 and 1073741824 bytes")]
    SegmentBytes(u64),
    /// An I/O error.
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

impl WalError {
    pub(super) fn corrupt(path: &Path, offset: u64, reason: String) -> Self {
        Self::Corrupt {
            path: path.to_owned(),
            offset,
            reason,
        }
    }
}
