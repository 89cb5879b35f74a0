//! Finds files, and confines them to the directories that the node allows. All of this blocks.
//!
//! A name is resolved to an `O_PATH` descriptor, which opens no device and waits for no FIFO. The
//! kernel reports where that descriptor leads, and only that same descriptor is opened for reading.
//! So a link that changes in between gains nothing. Unlike `RESOLVE_BENEATH`, this follows absolute
//! links that stay inside, and works where systemd or an old kernel denies `openat2`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use proxy_config::compiled::{Files, PathChange};
use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, openat};
use rustix::io::Errno;

use super::error::FileError;
use super::name::FileName;

/// The node's own settings. They are resolved on each use, because any of them may be a link.
#[derive(Debug)]
pub(super) struct AllowedRoots {
    pub(super) directories: Vec<PathBuf>,
    pub(super) data_dir: Option<PathBuf>,
}

/// A route's root, which the node allows.
pub(super) struct Root {
    directory: Located,
    data_dir: Option<PathBuf>,
}

/// A file that has not been opened.
pub(super) struct Located {
    handle: OwnedFd,
    /// Without links.
    path: PathBuf,
}

/// The file for a request.
pub(super) struct Found {
    pub(super) file: Located,
    pub(super) name: Vec<u8>,
    pub(super) via: Via,
}

/// The setting that led to a file, with the position in its list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Via {
    Path,
    Extension(usize),
    Index(usize),
    Fallback,
}

impl Via {
    /// Whether the client must add a slash to `path`, so that relative links work.
    pub(crate) fn needs_slash(self, path: &str, rewrite: &PathChange) -> bool {
        matches!(self, Self::Index(_))
            && !path.ends_with('/')
            && !matches!(rewrite, PathChange::Whole(_))
    }
}

impl AllowedRoots {
    pub(super) fn open(&self, root: &str, namespace: &str) -> Result<Root, FileError> {
        let directories = self.directories.iter().map(|directory| {
            let names = directory
                .iter()
                .map(|name| match name == Files::NAMESPACE_PLACEHOLDER {
                    true => OsStr::new(namespace),
                    false => name,
                });
            names.collect::<PathBuf>()
        });
        let allows = |path: &Path| {
            let mut resolved = directories.clone().flat_map(fs::canonicalize);
            directories.clone().any(|it| path.starts_with(it))
                || resolved.any(|it| path.starts_with(it))
        };
        // The final dot requires a directory, and permission to search it.
        let directory =
            Located::new(CWD, format!("{root}/.").as_bytes()).map_err(|error| match error {
                // A config writer must not learn what exists elsewhere.
                _ if !allows(Path::new(root)) => FileError::RootForbidden,
                FileError::NotFound => FileError::RootMissing,
                FileError::Unreadable => FileError::RootUnreadable,
                error => error,
            })?;
        let data_dir = self.data_dir.as_ref().map(fs::canonicalize).transpose();
        let data_dir = data_dir.map_err(|_| FileError::RootForbidden)?;
        let root = Root {
            directory,
            data_dir,
        };
        let is_allowed = allows(&root.directory.path) && root.contains(&root.directory);
        is_allowed.then_some(root).ok_or(FileError::RootForbidden)
    }
}

impl Root {
    /// The first candidate for `name` that exists.
    pub(super) fn find(&self, files: &Files, name: &FileName) -> Result<Found, FileError> {
        let join =
            |slash: &str, rest: &str| [name.as_bytes(), slash.as_bytes(), rest.as_bytes()].concat();
        let slash = if name.is_directory() { "" } else { "/" };
        let extended = files.suffixes.iter().enumerate();
        let index = files.index.iter().enumerate();
        let candidates = std::iter::once((Via::Path, join("", "")))
            .chain(extended.map(|(at, it)| (Via::Extension(at), join("", it))))
            .filter(|_| !name.is_directory())
            .chain(index.map(|(at, it)| (Via::Index(at), join(slash, it))))
            .chain(
                files
                    .fallback
                    .iter()
                    .map(|it| (Via::Fallback, it.trim_start_matches('/').into())),
            );
        for (via, name) in candidates {
            match self.file(&name) {
                Err(FileError::NotFound) => {}
                result => return result.map(|file| Found { file, name, via }),
            }
        }
        Err(FileError::NotFound)
    }

    /// The regular file of this name.
    pub(super) fn file(&self, name: &[u8]) -> Result<Located, FileError> {
        let file = Located::new(&self.directory.handle, name)?;
        let is_served =
            self.contains(&file) && FileType::from_raw_mode(fstat(&file.handle)?.st_mode).is_file();
        is_served.then_some(file).ok_or(FileError::NotFound)
    }

    fn contains(&self, file: &Located) -> bool {
        let kernel = ["/proc", "/sys"].map(Path::new);
        let mut excluded = kernel.into_iter().chain(self.data_dir.as_deref());
        file.path.starts_with(&self.directory.path) && !excluded.any(|it| file.path.starts_with(it))
    }
}

impl Located {
    fn new(directory: impl AsFd, name: &[u8]) -> Result<Self, FileError> {
        let handle = openat(
            directory,
            name,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        // A missing /proc must not look like a missing file.
        let path = fs::read_link(link_to(&handle)).map_err(|_| Errno::NOTSUP)?;
        Ok(Self { handle, path })
    }

    pub(super) fn open(&self) -> Result<File, FileError> {
        Ok(File::open(link_to(&self.handle))?)
    }
}

fn link_to(handle: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}
