//! The rendered file, and the marker beside it that records a pending reload.
//!
//! The marker is created before the file changes and removed after the reload, so a failed or
//! interrupted reload is repeated even by a later process. The marker and the temporary file are
//! hidden, so that `include conf.d/*` matches neither.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use cli_base::error::CommandError;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
use rustix::io::Errno;
use tempfile::{NamedTempFile, TempPath};

/// Linux's limit on a chain of symbolic links.
const LINKS_MAX: usize = 40;
/// Linux's limit on the value of an extended attribute.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// The extended attributes that control access: the ACL and the SELinux label.
const ACCESS_ATTRIBUTES: &[&str] = match cfg!(target_os = "linux") {
    true => &["system.posix_acl_access", "security.selinux"],
    false => &[],
};

pub(super) struct Destination {
    path: PathBuf,
    options: WriteOptions,
    /// Stands in for the marker where the directory does not allow one.
    needs_reload: Cell<bool>,
}

#[derive(Clone, Copy)]
pub(super) struct WriteOptions {
    /// The permissions of a file that does not exist yet.
    pub(super) new_mode: u32,
    /// Whether an existing file is overwritten instead of replaced.
    pub(super) in_place: bool,
}

/// New content that is ready to be published.
pub(super) enum Staged<'a> {
    Replacement(TempPath),
    /// The directory of a mount point may be read-only, so nothing is prepared there.
    InPlace {
        text: &'a str,
        copy: Option<TempPath>,
    },
}

impl Staged<'_> {
    /// A file with the content, for a check.
    pub(super) fn path(&mut self) -> io::Result<&Path> {
        match self {
            Self::Replacement(path) => Ok(path),
            Self::InPlace { text, copy } => {
                let mut temp = NamedTempFile::with_prefix("skein-").map_err(without_path)?;
                temp.as_file_mut().write_all(text.as_bytes())?;
                Ok(copy.insert(temp.into_temp_path()))
            }
        }
    }
}

impl Destination {
    pub(super) fn new(
        path: &Path,
        options: WriteOptions,
        templates: &[PathBuf],
    ) -> Result<Self, CommandError> {
        let file = Self {
            path: path.to_owned(),
            options,
            needs_reload: Cell::new(false),
        };
        let old = file.metadata().map_err(|error| file.error(&error))?;
        let mut templates = templates.iter().filter_map(|it| it.metadata().ok());
        if old.is_some_and(|old| templates.any(|it| (old.dev(), old.ino()) == (it.dev(), it.ino())))
        {
            return Err(CommandError::usage(
                "--to names the template itself; choose another file",
            ));
        }
        Ok(file)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn name(&self) -> String {
        self.path.display().to_string()
    }

    /// The same for all spellings of the path, if its directory exists.
    pub(super) fn identity(&self) -> PathBuf {
        let target = self.target();
        let directory = target.with_file_name(".").canonicalize();
        match directory.ok().zip(target.file_name()) {
            Some((directory, name)) => directory.join(name),
            None => target,
        }
    }

    /// Prepares `text`, unless the file has this content already.
    pub(super) fn stage<'a>(&self, text: &'a str) -> Result<Option<Staged<'a>>, CommandError> {
        let stage = || {
            let old = self.metadata()?;
            let has_same_size = old.as_ref().map(Metadata::len) == Some(text.len() as u64);
            if has_same_size && fs::read(&self.path)? == text.as_bytes() {
                return Ok(None);
            }
            if self.options.in_place && old.is_some() {
                // Fails before another file of the same render has changed.
                OpenOptions::new().write(true).open(&self.path)?;
                return Ok(Some(Staged::InPlace { text, copy: None }));
            }
            let temp = self.write_temporary(text.as_bytes(), old.as_ref())?;
            Ok(Some(Staged::Replacement(temp)))
        };
        stage().map_err(|error| self.error(&error))
    }

    /// Gives the file the content of `staged`.
    pub(super) fn publish(
        &self,
        staged: &Staged<'_>,
        needs_reload: bool,
    ) -> Result<(), CommandError> {
        let adds_marker = needs_reload && !self.is_reload_pending();
        let published = match staged {
            Staged::Replacement(temp) => self.replace(temp, adds_marker),
            Staged::InPlace { text, .. } => self.overwrite(text, adds_marker),
        };
        published.map_err(|error| self.error(&error))
    }

    pub(super) fn is_reload_pending(&self) -> bool {
        self.needs_reload.get() || self.has_marker()
    }

    pub(super) fn mark_reloaded(&self) -> Result<(), CommandError> {
        self.needs_reload.set(false);
        match fs::remove_file(self.marker()) {
            Err(error) if self.has_marker() => Err(self.error(&error)),
            _ => Ok(()),
        }
    }

    fn has_marker(&self) -> bool {
        self.marker().symlink_metadata().is_ok()
    }

    fn replace(&self, temp: &Path, adds_marker: bool) -> io::Result<()> {
        if adds_marker {
            File::create_new(self.marker())?;
        }
        atomic_file::publish(temp, &self.target()).map_err(|error| {
            if adds_marker && temp.exists() {
                let _ = self.mark_reloaded();
            }
            match error.kind() {
                io::ErrorKind::ResourceBusy => io::Error::other(
                    "it is a mount point, which cannot be replaced; mount its directory, or pass \
                     --in-place",
                ),
                _ => error,
            }
        })
    }

    /// Shortens the file last, so that a reader never finds it empty.
    fn overwrite(&self, text: &str, adds_marker: bool) -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).open(&self.path)?;
        if adds_marker {
            self.needs_reload
                .set(File::create_new(self.marker()).is_err());
        }
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)?;
        file.sync_all()
    }

    fn write_temporary(&self, content: &[u8], old: Option<&Metadata>) -> io::Result<TempPath> {
        let target = self.target();
        // Only this user can open it until it has its final owner.
        let mut temp = NamedTempFile::with_prefix_in(".skein-", target.with_file_name("."))
            .map_err(|error| match old {
                Some(_) => io::Error::other(format!(
                    "{}; allow that, or pass --in-place",
                    without_path(error)
                )),
                None => without_path(error),
            })?;
        let file = temp.as_file_mut();
        file.write_all(content)?;
        match old {
            Some(old) => copy_access(&target, old, file).map_err(|error| {
                io::Error::other(format!(
                    "cannot keep its owner and permissions: {error}; run as its owner or as root"
                ))
            })?,
            None => file.set_permissions(Permissions::from_mode(self.options.new_mode))?,
        }
        file.sync_all()?;
        Ok(temp.into_temp_path())
    }

    /// `None` if the file does not exist. The kernel follows the links here, so that its rules for
    /// links in shared directories apply.
    fn metadata(&self) -> io::Result<Option<Metadata>> {
        match self.path.metadata() {
            Ok(metadata) if metadata.is_file() => Ok(Some(metadata)),
            Ok(_) => Err(io::Error::other("it is not a regular file")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The end of the path's symbolic links, which need not exist.
    fn target(&self) -> PathBuf {
        let mut path = self.path.clone();
        for _ in 0..LINKS_MAX {
            let Ok(link) = path.read_link() else { break };
            path.pop();
            path.push(link);
        }
        path
    }

    fn marker(&self) -> PathBuf {
        let target = self.target();
        let mut name = OsString::from(".");
        name.push(target.file_name().unwrap_or_default());
        name.push(".skein-reload");
        target.with_file_name(name)
    }

    fn error(&self, error: &io::Error) -> CommandError {
        CommandError::failed(format!("failed to write {}: {error}", self.name()))
    }
}

/// Drops the random name from the error, so that a repeated error is recognized.
fn without_path(error: io::Error) -> io::Error {
    io::Error::other(match error.kind() {
        io::ErrorKind::NotFound => "its directory does not exist".to_owned(),
        kind => format!("cannot create a file in its directory: {kind}"),
    })
}

/// The mode comes last: without the ACL and the group, its group bits would admit other users.
fn copy_access(path: &Path, old: &Metadata, new: &File) -> io::Result<()> {
    fchown(new, Some(old.uid()), Some(old.gid()))?;
    let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    for &name in ACCESS_ATTRIBUTES {
        let copied = match getxattr(path, name, &mut value[..]) {
            Ok(length) => fsetxattr(new, name, &value[..length], XattrFlags::empty()),
            // The new file may have inherited the directory's default ACL.
            Err(Errno::NODATA) if name.starts_with("system.") => fremovexattr(new, name),
            Err(error) => Err(error),
        };
        if !matches!(copied, Err(Errno::NODATA | Errno::NOTSUP)) {
            copied?;
        }
    }
    new.set_permissions(old.permissions())
}
