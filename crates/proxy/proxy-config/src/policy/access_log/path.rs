//! The destination of an access log.
//!
//! Every node opens the path, perhaps as root, and clients influence what is written. So only a
//! file that is named like a log is accepted. The proxy checks the rest when it opens the file.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use crate::value::{ValueError, text_form};

const STDOUT: &str = "/dev/stdout";
/// Linux's `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4096;

/// Programs execute or interpret every file in some directories below these, whatever its name.
const SYSTEM_DIRECTORIES: [&str; 10] = [
    "/bin",
    "/boot",
    "/etc",
    "/lib",
    "/lib64",
    "/proc",
    "/sbin",
    "/sys",
    "/usr",
    "/var/spool",
];

/// Whether no log may be written at this absolute path. It does not resolve links.
pub fn is_in_system_directory(path: &Path) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|it| path.starts_with(it))
}

/// The path of a log file, or stdout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogPath(Option<Arc<str>>);

impl LogPath {
    pub(super) fn file(&self) -> Option<Arc<str>> {
        self.0.clone()
    }
}

impl FromStr for LogPath {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        // The path becomes the value of a metric label.
        let is_special = |c: char| c.is_control() || matches!(c, '"' | '\\');
        let problem = match text.strip_prefix('/') {
            _ if matches!(text, STDOUT | "stdout" | "-") => return Ok(Self(None)),
            None => "is not an absolute path",
            Some(_) if !text.ends_with(".log") => "does not end in `.log`",
            Some(_) if text.len() > PATH_BYTES_MAX => "is too long",
            Some(_) if text.contains(is_special) => "has a quote, backslash or control character",
            Some(rest) if rest.split('/').any(|part| matches!(part, "" | "." | "..")) => {
                "has a `.`, `..` or empty component"
            }
            Some(_) if is_in_system_directory(Path::new(text)) => "is in a system directory",
            Some(_) => return Ok(Self(Some(text.into()))),
        };
        Err(ValueError::new(format!(
            "{text:?} {problem}; write a path such as /var/log/skein/access.log, or {STDOUT}"
        )))
    }
}

impl fmt::Display for LogPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_deref().unwrap_or(STDOUT))
    }
}

text_form!(
    LogPath,
    "An absolute path that ends in `.log`, or `/dev/stdout`.",
    r"^(/.*\.log|/dev/stdout|stdout|-)$"
);
