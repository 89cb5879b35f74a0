//! Finds files, and confines them to the directories that the node allows. All of this blocks.
//!
//! A name is resolved to an `O_PATH` descriptor, which opens no device and waits for no FIFO. The
//! kernel reports where that descriptor leads, and only that same descriptor is opened for reading.
//! So a link that changes in between gains nothing. Unlike `RESOLVE_BENEATH`, this follows absolute
//! links that stay inside, and works where systemd or an old kernel denies `openat2`.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use proxy_config::compiled::{FileScope, Files, PathChange, Via};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Statx, StatxFlags, fstat, openat, statx};
use rustix::io::Errno;

use super::error::FileError;
use super::name::FileName;

/// The node's own settings. They are resolved on each use, because any of them may be a link.
#[derive(Debug)]
pub(super) struct AllowedRoots {
    pub(super) directories: Vec<PathBuf>,
    pub(super) data_dir: Option<PathBuf>,
}

/// A route's root, which the node allows. It examines each directory once, so it serves one job.
pub(super) struct Root {
    directory: Located,
    /// Where else a link may end: the directories that the node allows the namespace.
    shared: Vec<PathBuf>,
    data_dir: Option<PathBuf>,
    /// The results of [`belongs_to_node`].
    node_directories: RefCell<HashMap<OsString, bool>>,
    /// The results of [`Root::serves_all_in`].
    served_directories: RefCell<HashMap<Vec<u8>, bool>>,
}

/// A file that has not been opened.
pub(super) struct Located {
    handle: OwnedFd,
    /// Without links.
    path: PathBuf,
}

/// The file for a request.
pub(super) struct Found<T> {
    pub(super) file: T,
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
            node_directories: RefCell::default(),
            served_directories: RefCell::default(),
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
    pub(super) fn find(&self, files: &Files, name: &FileName) -> Result<Found<Located>, FileError> {
        self.find_with(files, name, Self::file)
    }

    /// The same, where `file` is [`Root::file`] or [`Root::status`].
    pub(super) fn find_with<T>(
        &self,
        files: &Files,
        name: &FileName,
        file: impl Fn(&Self, &[u8]) -> Result<T, FileError>,
    ) -> Result<Found<T>, FileError> {
        for (candidate, tried) in files.candidates.iter().enumerate() {
            let Some(name) = tried.name(name.path()) else {
                continue;
            };
            let found = match tried.via {
                Via::Directory => self
                    .locate(&name, FileType::Directory)
                    .and(Err(FileError::Directory)),
                _ => file(self, &name),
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

    /// The status of what [`Root::file`] finds. It takes one system call for each further file of
    /// a directory, but a rename can come between its steps. So it may only confirm a file that
    /// was found before, and never leads to one being opened.
    pub(super) fn status(&self, name: &[u8]) -> Result<Statx, FileError> {
        // Like an `open`, this bypasses the attribute cache of a network file system.
        let flags = AtFlags::STATX_FORCE_SYNC | AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        let (root, fields) = (&self.directory.handle, StatxFlags::BASIC_STATS);
        let status = statx(root, relative(name), flags, fields)?;
        let parent = &name[..memchr::memrchr(b'/', name).unwrap_or(0)];
        match FileType::from_raw_mode(status.stx_mode.into()) {
            FileType::RegularFile if self.serves_all_in(parent) => Ok(status),
            FileType::RegularFile | FileType::Symlink => {
                let file = self.file(name)?;
                Ok(statx(
                    &file.handle,
                    c"",
                    flags | AtFlags::EMPTY_PATH,
                    fields,
                )?)
            }
            _ => Err(FileError::NotFound),
        }
    }

    /// Whether the directory of this name may serve every regular file that is directly in it.
    fn serves_all_in(&self, name: &[u8]) -> bool {
        if let Some(known) = self.served_directories.borrow().get(name) {
            return *known;
        }
        let serves = Located::new(&self.directory.handle, &relative(name))
            .is_ok_and(|it| self.contains(&it) && !self.is_node_data(&it.path));
        let mut known = self.served_directories.borrow_mut();
        known.insert(name.to_vec(), serves);
        serves
    }

    fn locate(&self, name: &[u8], kind: FileType) -> Result<Located, FileError> {
        let file = Located::new(&self.directory.handle, &relative(name))?;
        let is_served = self.contains(&file)
            && FileType::from_raw_mode(fstat(&file.handle)?.st_mode) == kind
            && !file.path.parent().is_some_and(|it| self.is_node_data(it));
        is_served.then_some(file).ok_or(FileError::NotFound)
    }

    fn contains(&self, file: &Located) -> bool {
        let kernel = ["/proc", "/sys"].map(Path::new);
        let mut excluded = kernel.into_iter().chain(self.data_dir.as_deref());
        (file.path.starts_with(&self.directory.path) || is_below(&file.path, &self.shared))
            && !excluded.any(|it| file.path.starts_with(it))
    }

    /// Whether `directory`, or one between the root and it, belongs to a node. One can appear at any
    /// time, because the default data directory is in the working directory.
    fn is_node_data(&self, directory: &Path) -> bool {
        let root = self.directory.path.as_path();
        let mut known = self.node_directories.borrow_mut();
        directory
            .ancestors()
            .take_while(|it| *it == root || !root.starts_with(it))
            .any(|it| {
                *known
                    .entry(it.into())
                    .or_insert_with(|| belongs_to_node(it))
            })
    }
}

fn relative(name: &[u8]) -> Vec<u8> {
    [b".".as_slice(), name].concat()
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
