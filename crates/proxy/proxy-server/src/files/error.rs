//! Why a request gets no file. The texts go to clients, so they contain no paths.

use std::io;

use http::StatusCode;
use rustix::io::Errno;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FileError {
    /// Also a hidden name, a link that leaves the allowed directories, a private key,
    /// and anything but a regular file.
    #[error("no such file")]
    NotFound,
    #[error("the directory has no index file")]
    Directory,
    #[error("files allow only GET and HEAD")]
    Method,
    /// Like `Method`, but the file exists, so the request is not forwarded.
    #[error("the path names a file, which allows only GET and HEAD")]
    ReadOnly,
    #[error("the file is not readable")]
    Unreadable,
    #[error("the file is protected under another path")]
    Protected,
    #[error("the root directory does not exist on this node")]
    RootMissing,
    #[error("the root directory is not allowed on this node (see --files-root)")]
    RootForbidden,
    #[error("the root directory is not accessible to this node's user")]
    RootUnreadable,
    #[error("the file changed while it was being read")]
    Changed,
    #[error("too many files are open")]
    Overload,
    #[error("the disk did not respond in time")]
    Timeout,
    #[error("failed to read the file: {0}")]
    Io(Errno),
}

impl FileError {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Method | Self::ReadOnly => StatusCode::METHOD_NOT_ALLOWED,
            Self::Directory | Self::Unreadable | Self::Protected => StatusCode::FORBIDDEN,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Self::Io(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::RootMissing
            | Self::RootForbidden
            | Self::RootUnreadable
            | Self::Changed
            | Self::Overload => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Whether the next attempt may succeed although nothing on the disk has changed.
    pub(super) fn is_transient(self) -> bool {
        matches!(
            self,
            Self::Changed | Self::Overload | Self::Timeout | Self::Io(_)
        )
    }

    /// Whether a route with `to` forwards the request instead.
    pub(crate) fn falls_back(self) -> bool {
        matches!(self, Self::NotFound | Self::Method | Self::RootMissing)
    }
}

impl From<Errno> for FileError {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG => Self::NotFound,
            Errno::ACCESS | Errno::PERM => Self::Unreadable,
            Errno::MFILE | Errno::NFILE => Self::Overload,
            errno => Self::Io(errno),
        }
    }
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Changed,
            _ => Errno::from_io_error(&error).unwrap_or(Errno::IO).into(),
        }
    }
}
