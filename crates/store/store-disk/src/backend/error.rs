//! The backend's internal error type.

use std::io;

use crate::codec::CodecError;

/// An error from reading or writing the tree. Disk errors count as corruption: the backend is
/// disposable, and if the disk is broken, wiping it fails with the OS error.
#[derive(Debug, thiserror::Error)]
pub(super) enum TreeError {
    #[error("{0}")]
    Corrupt(String),
    /// Written by a newer binary.
    #[error("format version {found}, newer than {known}")]
    Newer { found: u16, known: u16 },
    /// A thread could not be spawned, or sled stalled ([`io::ErrorKind::TimedOut`]).
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl TreeError {
    /// Converts an error from decoding the record called `name`.
    pub(super) fn from_codec(name: &str, error: CodecError) -> Self {
        match error {
            CodecError::Newer { found, known } => Self::Newer { found, known },
            _ => Self::Corrupt(format!("{name}: {error}")),
        }
    }
}
