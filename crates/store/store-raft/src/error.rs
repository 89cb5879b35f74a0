//! Errors from starting a store.

use std::io;

use store_disk::WalError;

const EIO: i32 = 5;

/// An error from starting a store. Every message includes a remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be used.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The log has lost entries that this member had.
    #[error("{0}")]
    Incomplete(String),
    /// Neither the backend nor a snapshot can be used.
    #[error("{0}")]
    State(String),
    /// This binary is too old or too new for the cluster or the data on disk.
    #[error("{0}")]
    Version(String),
    /// The snapshots cannot be listed.
    #[error("failed to read the snapshots: {0}; check the disk and its mount")]
    Io(#[from] io::Error),
    /// The timings are inconsistent.
    #[error("invalid timings: {0}; use heartbeat < minimum election timeout < maximum")]
    Timings(String),
    /// The log does not match the state, or an entry cannot be replayed.
    #[error("failed to start raft: {0}")]
    Raft(String),
}

impl StartError {
    /// Whether entries or votes that this member acknowledged are permanently lost. The node can
    /// then only rejoin as a new member.
    pub fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Wal(WalError::Corrupt { .. }) | Self::Incomplete(_)
        )
    }

    /// Whether the start may succeed once the disk has space and works.
    pub fn is_disk_failure(&self) -> bool {
        let (Self::Wal(WalError::Io { source, .. }) | Self::Io(source)) = self else {
            return mentions_device_error(&self.to_string());
        };
        store_disk::is_disk_full(source) || source.raw_os_error() == Some(EIO)
    }
}

/// Whether a message reports `EIO`. openraft and sled keep only the text of an error.
pub(crate) fn mentions_device_error(message: &str) -> bool {
    message.contains(&io::Error::from_raw_os_error(EIO).to_string())
}
