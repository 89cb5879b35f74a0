//! The errors that end a step of an import.

use cli_base::error::{CommandError, ErrorKind};

/// Why a step failed.
#[derive(Debug)]
pub(super) enum ImportError {
    /// etcd no longer has the history that the copy needs, so the copy must start again.
    HistoryLost,
    /// A transaction put a key and then changed it again. The store cannot replay that, so the
    /// copy must start again after it.
    KeyChangedTwice,
    /// Another run has taken over, finished or aborted the import.
    Superseded,
    /// The command cannot continue.
    Fatal(CommandError),
}

impl ImportError {
    pub(super) fn failed(message: impl Into<String>) -> Self {
        Self::Fatal(CommandError::failed(message))
    }

    pub(super) fn refused(message: impl Into<String>) -> Self {
        Self::Fatal(CommandError::new(ErrorKind::Refused, message))
    }
}

impl From<ImportError> for CommandError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::HistoryLost => Self::failed(
                "etcd compacts its history faster than it can be copied; raise its \
                 --auto-compaction-retention, or the --etcd-compaction-interval of Kubernetes",
            ),
            ImportError::KeyChangedTwice => Self::failed(
                "etcd's clients keep putting and deleting a key in one transaction, which cannot \
                 be copied; stop them, and use --restart",
            ),
            ImportError::Superseded => {
                Self::failed("another `skein import etcd` has taken over or aborted the import")
            }
            ImportError::Fatal(error) => error,
        }
    }
}
