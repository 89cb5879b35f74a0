//! A tmpfs for one node's data, which can be shrunk to simulate a full disk. It disappears with the
//! run's namespace.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use rustix::fs::{StatVfs, statvfs};
use rustix::mount::{MountFlags, mount, mount_remount};

/// The normal size.
const SIZE: u64 = 1 << 30;
/// Shrinking fails if the node writes in between, so it is retried.
const ATTEMPTS: usize = 100;
/// Replaces the mount with a plain copy of its contents.
const PERSIST_SCRIPT: &str =
    r#"cp -a "$0" "$0.kept" && umount "$0" && rmdir "$0" && mv "$0.kept" "$0""#;

/// A mounted tmpfs.
#[derive(Debug)]
pub(crate) struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Mounts an empty tmpfs on `dir`.
    pub(crate) fn new(dir: &Path) -> anyhow::Result<Self> {
        mount("jepsen", dir, "tmpfs", MountFlags::empty(), &*size(SIZE))
            .with_context(|| format!("cannot mount a file system at {}", dir.display()))?;
        Ok(Self(dir.to_owned()))
    }

    /// Shrinks it to the space in use.
    pub(crate) fn fill(&self) -> anyhow::Result<()> {
        let mut resized = Ok(());
        for _ in 0..ATTEMPTS {
            let now = statvfs(&self.0)?;
            resized = self.resize(used_bytes(&now));
            if resized.is_ok() {
                break;
            }
        }
        resized
    }

    /// Restores the normal size.
    pub(crate) fn free(&self) -> anyhow::Result<()> {
        self.resize(SIZE)
    }

    fn resize(&self, bytes: u64) -> anyhow::Result<()> {
        let resized = mount_remount(&self.0, MountFlags::empty(), &*size(bytes));
        resized.with_context(|| format!("cannot resize {} to {bytes} B", self.0.display()))
    }

    /// Unmounts it, leaving its files in place for inspection.
    pub(crate) fn persist(self) -> anyhow::Result<()> {
        let kept = Command::new("sh")
            .args(["-c", PERSIST_SCRIPT])
            .arg(&self.0)
            .status()?;
        anyhow::ensure!(
            kept.success(),
            "cannot save the contents of {}",
            self.0.display()
        );
        Ok(())
    }
}

/// The bytes in use; at least one block, because a size of 0 means unlimited.
fn used_bytes(now: &StatVfs) -> u64 {
    (now.f_blocks - now.f_bfree).max(1) * now.f_frsize
}

fn size(bytes: u64) -> std::ffi::CString {
    std::ffi::CString::new(format!("size={bytes}")).expect("the text has no NUL byte")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_disk_can_be_full_too() {
        let mut now = statvfs("/").expect("a file system");
        (now.f_blocks, now.f_bfree, now.f_frsize) = (100, 40, 4_096);
        assert_eq!(used_bytes(&now), 60 * 4_096);
        now.f_bfree = 100;
        assert_eq!(used_bytes(&now), 4_096);
    }
}
