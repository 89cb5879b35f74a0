//! The room that a node has on its disk.
//!
//! Owns a file system in memory, which can be full. It ends with the namespace of the run. Never looks at
//! what is there.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use rustix::fs::{StatVfs, statvfs};
use rustix::mount::{MountFlags, mount, mount_remount};

/// What a node has while all is well.
const SIZE: u64 = 1 << 30;
/// A node that writes just then takes what was to be left.
const ATTEMPTS: usize = 100;
/// Puts what is there where no file system is mounted any more.
const PERSIST_SCRIPT: &str =
    r#"cp -a "$0" "$0.kept" && umount "$0" && rmdir "$0" && mv "$0.kept" "$0""#;

/// A mounted file system.
#[derive(Debug)]
pub(crate) struct Tmpfs(PathBuf);

impl Tmpfs {
    /// An empty one in this folder.
    pub(crate) fn new(dir: &Path) -> anyhow::Result<Self> {
        mount("jepsen", dir, "tmpfs", MountFlags::empty(), &*size(SIZE))
            .with_context(|| format!("cannot mount a file system at {}", dir.display()))?;
        Ok(Self(dir.to_owned()))
    }

    /// There is no more than what is taken.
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

    /// There is enough.
    pub(crate) fn free(&self) -> anyhow::Result<()> {
        self.resize(SIZE)
    }

    fn resize(&self, bytes: u64) -> anyhow::Result<()> {
        let resized = mount_remount(&self.0, MountFlags::empty(), &*size(bytes));
        resized.with_context(|| format!("cannot resize {} to {bytes} B", self.0.display()))
    }

    /// Leaves the files behind for whoever looks at the run.
    pub(crate) fn persist(self) -> anyhow::Result<()> {
        let kept = Command::new("sh")
            .args(["-c", PERSIST_SCRIPT])
            .arg(&self.0)
            .status()?;
        anyhow::ensure!(kept.success(), "cannot keep {}", self.0.display());
        Ok(())
    }
}

/// How much is taken, in bytes. It is a block at least, for a size of 0 is no limit.
fn used_bytes(now: &StatVfs) -> u64 {
    (now.f_blocks - now.f_bfree).max(1) * now.f_frsize
}

fn size(bytes: u64) -> std::ffi::CString {
    std::ffi::CString::new(format!("size={bytes}")).expect("it has no zero in it")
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
