//! Finds files, and confines them to the directories that the node allows. All of this blocks.
//!
//! A name is resolved to an `O_PATH` descriptor, which opens no device and waits for no FIFO. The
//! kernel reports where that descriptor leads, and only that same descriptor is opened for reading.
//! So a link that changes in between gains nothing. Unlike `RESOLVE_BENEATH`, this follows absolute
//! links that stay inside, and works where systemd or an old kernel denies `openat2`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use proxy_config::compiled::{FileScope, Files, PathChange, Via};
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
    /// Where else a link may end: the directories that the node allows the namespace.
    shared: Vec<PathBuf>,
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
    /// Its position in [`Files::candidates`].
    pub(super) candidate: usize,
}

/// Whether the client must add a slash to `path`, so that relative links work.
pub(crate) fn needs_slash(via: Via, path: &str, rewrite: &PathChange) -> bool {
    matches!(via, Via::Index | Via::Directory)
        && !path.ends_with('/')
        && !matches!(rewrite, PathChange::Whole(_))
}

impl AllowedRoots {
    pub(super) fn open(&self, root: &str, scope: &FileScope) -> Result<Root, FileError> {
        let directories = self.directories.iter().map(|directory| {
            let names = directory
                .iter()
                .map(|name| match name == Files::NAMESPACE_PLACEHOLDER {
                    true => OsStr::new(&*scope.namespace),
                    false => name,
                });
            names.collect::<PathBuf>()
        });
        let mut shared = Vec::from_iter(directories);
        // The final dot requires a directory, and permission to search it.
        let directory =
            Located::new(CWD, format!("{root}/.").as_bytes()).map_err(|error| match error {
                // A config writer must not learn what exists elsewhere.
                _ if !is_below(Path::new(root), &shared) => FileError::RootForbidden,
                FileError::NotFound => FileError::RootMissing,
                FileError::Unreadable => FileError::RootUnreadable,
                error => error,
            })?;
        let data_dir = self.data_dir.as_ref().map(fs::canonicalize).transpose();
        let data_dir = data_dir.map_err(|_| FileError::RootForbidden)?;
        let is_allowed = is_below(&directory.path, &shared);
        if !scope.links_leave_root {
            shared.clear();
        }
        let root = Root {
            directory,
            shared,
            data_dir,
        };
        (is_allowed && root.contains(&root.directory))
            .then_some(root)
            .ok_or(FileError::RootForbidden)
    }
}

fn is_below(path: &Path, directories: &[PathBuf]) -> bool {
    let mut resolved = directories.iter().flat_map(fs::canonicalize);
    directories.iter().any(|it| path.starts_with(it)) || resolved.any(|it| path.starts_with(it))
}

impl Root {
    /// The first candidate for `name` that exists.
    pub(super) fn find(&self, files: &Files, name: &FileName) -> Result<Found, FileError> {
        for (candidate, tried) in files.candidates.iter().enumerate() {
            let Some(name) = tried.name(name.path()) else {
                continue;
            };
            let found = match tried.via {
                Via::Directory => self
                    .locate(&name, FileType::Directory)
                    .and(Err(FileError::Directory)),
                _ => self.file(&name),
            };
            match found {
                Err(FileError::NotFound) => {}
                result => {
                    return result.map(|file| Found {
                        file,
                        name,
                        candidate,
                    });
                }
            }
        }
        Err(FileError::NotFound)
    }

    /// The regular file of this name, which starts with a slash.
    pub(super) fn file(&self, name: &[u8]) -> Result<Located, FileError> {
        self.locate(name, FileType::RegularFile)
    }

    fn locate(&self, name: &[u8], kind: FileType) -> Result<Located, FileError> {
        let file = Located::new(&self.directory.handle, &[b".".as_slice(), name].concat())?;
        let is_served = self.contains(&file)
            && FileType::from_raw_mode(fstat(&file.handle)?.st_mode) == kind
            && !self.is_node_data(&file);
        is_served.then_some(file).ok_or(FileError::NotFound)
    }

    fn contains(&self, file: &Located) -> bool {
        let kernel = ["/proc", "/sys"].map(Path::new);
        let mut excluded = kernel.into_iter().chain(self.data_dir.as_deref());
        (file.path.starts_with(&self.directory.path) || is_below(&file.path, &self.shared))
            && !excluded.any(|it| file.path.starts_with(it))
    }

    /// Whether a directory between the root and `file` belongs to a node. One can appear at any
    /// time, because the default data directory is in the working directory.
    fn is_node_data(&self, file: &Located) -> bool {
        let root = self.directory.path.as_path();
        let parents = file.path.ancestors().skip(1);
        parents
            .take_while(|it| *it == root || !root.starts_with(it))
            .any(belongs_to_node)
    }
}

/// Recognizes a data directory, and the credentials that `skein join` writes before the rest of one.
fn belongs_to_node(directory: &Path) -> bool {
    let has = |name: &str| directory.join(name).is_file();
    (has("LOCK") && has("identity")) || (directory.ends_with("credentials") && has("key.pem"))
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

pub(super) fn link_to(handle: &impl AsRawFd) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}
