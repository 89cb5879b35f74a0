//! The errors of a followed prefix.

use std::path::PathBuf;

use crate::watch::WatchError;

/// Why a prefix has no current value, or its cache cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FollowError {
    /// The store is unavailable, or refuses this client.
    #[error(transparent)]
    Store(WatchError),
    /// The keys do not fit the type.
    #[error("`{key}` is invalid: {message}")]
    #[non_exhaustive]
    Invalid {
        /// The whole key; for a missing field, its parent.
        key: String,
        /// The cause, without the value.
        message: String,
    },
    /// The cache was ignored, or could not be written.
    #[error("cannot use the cache {}: {message}", .path.display())]
    #[non_exhaustive]
    Cache {
        /// The file.
        path: PathBuf,
        /// The cause.
        message: String,
    },
}
