//! The rendered file, and the marker beside it that records a pending reload.
//!
//! The marker is created before the file changes and removed after the reload, so a failed or
//! interrupted reload is repeated even by a later process. The marker and the temporary file are
//! hidden, so that `include conf.d/*` matches neither.

use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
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
    /// The permissions of a file that does not exist yet.
    new_mode: u32,
}

impl Destination {
    pub(super) fn new(path: &Path, new_mode: u32, template: &Path) -> Result<Self, CommandError> {
        let file = Self {
            path: path.to_owned(),
            new_mode,
        };
        let old = file.metadata().map_err(|error| file.error(&error))?;
        if let (Some(old), Ok(template)) = (old, template.metadata())
            && (old.dev(), old.ino()) == (template.dev(), template.ino())
        {
            return Err(CommandError::usage(
                "--to names the template itself; choose another file",
            ));
        }
        Ok(file)
    }

    pub(super) fn name(&self) -> String {
        self.path.display().to_string()
    }

    /// Writes `text` to a temporary file, unless the file has this content already.
    pub(super) fn stage(&self, text: &str) -> Result<Option<TempPath>, CommandError> {
        self.write_temporary(text.as_bytes())
            .map_err(|error| self.error(&error))
    }

    /// Replaces the file with `staged`.
    pub(super) fn publish(&self, staged: &Path, needs_reload: bool) -> Result<(), CommandError> {
        let adds_marker = needs_reload && !self.is_reload_pending();
        if adds_marker {
            File::create_new(self.marker()).map_err(|error| self.error(&error))?;
        }
        let published = atomic_file::publish(staged, &self.target());
        if published.is_err() && adds_marker && staged.exists() {
            let _ = self.mark_reloaded();
        }
        published.map_err(|error| self.error(&error))
    }

    pub(super) fn is_reload_pending(&self) -> bool {
        self.marker().symlink_metadata().is_ok()
    }

    pub(super) fn mark_reloaded(&self) -> Result<(), CommandError> {
        match fs::remove_file(self.marker()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.error(&error)),
            _ => Ok(()),
        }
    }

    fn write_temporary(&self, content: &[u8]) -> io::Result<Option<TempPath>> {
        let (old, target) = (self.metadata()?, self.target());
        let has_same_size = old.as_ref().map(Metadata::len) == Some(content.len() as u64);
        if has_same_size && fs::read(&target)? == content {
            return Ok(None);
        }
        // Only this user can open it until it has its final owner.
        let mut temp = NamedTempFile::with_prefix_in(".skein-", target.with_file_name("."))
            .map_err(without_path)?;
        let file = temp.as_file_mut();
        file.write_all(content)?;
        match &old {
            Some(old) => copy_access(&target, old, file).map_err(|error| {
                io::Error::other(format!(
                    "cannot keep its owner and permissions: {error}; run as its owner or as root"
                ))
            })?,
            None => file.set_permissions(Permissions::from_mode(self.new_mode))?,
        }
        file.sync_all()?;
        Ok(Some(temp.into_temp_path()))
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
