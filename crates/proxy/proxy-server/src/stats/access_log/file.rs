//! Opens access log files.
//!
//! The path comes from the replicated config, and the node may run as root. The config has checked
//! its text; this module makes sure that it does not lead somewhere else.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use proxy_config::access_log::is_in_system_directory;
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::io::Errno;

/// Why a log file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error("{0}; make sure that the directory exists and that the node may write to it")]
    Io(#[from] io::Error),
    #[error("it is in a system directory or the data directory; use one such as /var/log/skein")]
    Protected,
    #[error("it is a link or not a regular file; remove it, or choose another path")]
    NotRegular,
}

/// Opens the file at the absolute `path` for appending, and creates it if necessary.
pub(super) fn open(path: &Path, data_dir: Option<&Path>) -> Result<File, OpenError> {
    let (directory, name) = (path.parent().zip(path.file_name())).ok_or(OpenError::NotRegular)?;
    let directory = directory.canonicalize()?;
    let data_dir = data_dir.and_then(|path| path.canonicalize().ok());
    if is_in_system_directory(&directory) || data_dir.is_some_and(|it| directory.starts_with(it)) {
        return Err(OpenError::Protected);
    }
    // Without `NONBLOCK`, opening a FIFO would wait for a reader.
    let safe = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE | safe;
    let mode = Mode::RUSR | Mode::WUSR | Mode::RGRP;
    let file = match openat(open_directory(&directory)?, name, flags, mode) {
        Ok(file) => File::from(file),
        Err(Errno::LOOP | Errno::NXIO | Errno::ISDIR) => return Err(OpenError::NotRegular),
        Err(error) => return Err(OpenError::Io(error.into())),
    };
    let metadata = file.metadata()?;
    match metadata.is_file() && metadata.nlink() == 1 {
        true => Ok(file),
        false => Err(OpenError::NotRegular),
    }
}

/// Opens a canonical path step by step, so that no symbolic link can be put in after it was
/// checked.
fn open_directory(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = openat(CWD, "/", flags, Mode::empty())?;
    for name in path.iter().skip(1) {
        directory = openat(&directory, name, flags, Mode::empty())?;
    }
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;
    use std::os::unix::fs::symlink;

    use rustix::fs::{FileType, mknodat};

    use super::*;

    #[test]
    fn appends_to_a_regular_file_even_in_a_linked_directory() {
        let root = tempfile::tempdir().unwrap();
        symlink(root.path(), root.path().join("link")).unwrap();
        for (path, line) in [("a.log", "1\n"), ("link/a.log", "2\n")] {
            let mut file = open(&root.path().join(path), None).unwrap();
            file.write_all(line.as_bytes()).unwrap();
        }
        let written = fs::read_to_string(root.path().join("a.log"));
        assert_eq!(written.unwrap(), "1\n2\n");
    }

    #[test]
    fn refuses_links_and_special_files() {
        let root = tempfile::tempdir().unwrap();
        let path = |name| root.path().join(name);
        fs::write(path("target"), "").unwrap();
        symlink(path("target"), path("symbolic.log")).unwrap();
        symlink(path("missing"), path("dangling.log")).unwrap();
        fs::hard_link(path("target"), path("hard.log")).unwrap();
        fs::create_dir(path("directory.log")).unwrap();
        mknodat(CWD, path("fifo.log"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        for name in ["symbolic", "dangling", "hard", "directory", "fifo"] {
            let opened = open(&root.path().join(format!("{name}.log")), None);
            assert!(matches!(opened, Err(OpenError::NotRegular)), "{name}");
        }
        assert!(!path("missing").exists());
    }

    #[test]
    fn refuses_the_data_directory_under_any_name() {
        let root = tempfile::tempdir().unwrap();
        let path = |name| root.path().join(name);
        fs::create_dir_all(path("data/wal")).unwrap();
        symlink(path("data"), path("link")).unwrap();
        for (file, data_dir) in [("link/wal/a.log", "data"), ("data/a.log", "link")] {
            let opened = open(&path(file), Some(&path(data_dir)));
            assert!(matches!(opened, Err(OpenError::Protected)), "{file}");
            assert!(!path(file).exists());
        }
    }
}
