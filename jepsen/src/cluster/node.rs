//! One node: its files, its process, its disk and its clock.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use rustix::process::{Pid, Signal, kill_process};

use super::corruption::Corruption;
use super::tmpfs::Tmpfs;
use crate::disk::{DiskFault, TracedDisk};

/// One node.
pub(crate) struct Node {
    pub(crate) name: String,
    /// Its position in the network, which determines `ip`.
    pub(crate) host: usize,
    pub(crate) ip: Ipv4Addr,
    /// Replaces the flags that provoke frequent snapshots and corruption checks.
    pub(crate) flags: Option<Vec<String>>,
    /// Whether it runs the next version, if there is a build of that.
    pub(crate) is_newer: bool,
    /// The number of times that it was started.
    pub(crate) starts: Arc<AtomicU32>,
    /// The corruptions applied to its disk.
    pub(crate) corruptions: Vec<Corruption>,
    pub(crate) data: PathBuf,
    pub(crate) log: PathBuf,
    /// The file from which libfaketime reads the clock offset.
    pub(super) clock: PathBuf,
    pub(super) child: Option<Child>,
    /// Its traced disk, if power or fsync faults are enabled.
    pub(crate) disk: Option<TracedDisk>,
    /// The file system of its data directory, if disk-full faults are enabled.
    pub(super) tmpfs: Option<Tmpfs>,
}

impl Node {
    pub(super) fn new(index: usize, ip: Ipv4Addr, dir: &Path) -> Self {
        let name = format!("n{}", index + 1);
        let data = dir.join(&name).join("data");
        Self {
            host: index,
            ip,
            flags: None,
            is_newer: false,
            starts: Arc::default(),
            corruptions: Vec::new(),
            data,
            log: dir.join(format!("{name}.log")),
            clock: dir.join(format!("{name}.clock")),
            child: None,
            disk: None,
            tmpfs: None,
            name,
        }
    }

    /// Its client address.
    pub(crate) fn client(&self) -> String {
        format!("{}:2379", self.ip)
    }

    fn pid(&self) -> Option<Pid> {
        let id = self.child.as_ref()?.id();
        Pid::from_raw(i32::try_from(id).ok()?)
    }

    /// Whether it was started and has not been killed by the nemesis.
    pub(crate) fn is_up(&self) -> bool {
        self.child.is_some()
    }

    /// Sends a signal, if it runs.
    pub(crate) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        if let Some(pid) = self.pid() {
            kill_process(pid, signal)?;
        }
        Ok(())
    }

    /// The directory that contains only its data directory.
    pub(super) fn mount_point(&self) -> &Path {
        self.data.parent().expect("the data directory has a parent")
    }

    /// Makes its disk full.
    pub(crate) fn fill_disk(&self) -> anyhow::Result<()> {
        self.tmpfs.as_ref().map_or(Ok(()), Tmpfs::fill)
    }

    /// Frees space on its disk.
    pub(crate) fn free_space(&self) -> anyhow::Result<()> {
        self.tmpfs.as_ref().map_or(Ok(()), Tmpfs::free)
    }

    /// Injects a disk fault, which lasts until the next start.
    pub(crate) fn inject_disk_fault(&self, disk_fault: DiskFault) -> anyhow::Result<()> {
        match &self.disk {
            Some(disk) => Ok(disk.inject(disk_fault)?),
            None => Ok(()),
        }
    }

    /// Offsets its wall clock by this many seconds.
    pub(crate) fn set_clock(&self, seconds: i64) -> anyhow::Result<()> {
        // Replace the file atomically: a process that reads a partial one exits.
        let temporary = self.clock.with_extension("new");
        std::fs::write(&temporary, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(&temporary, &self.clock)?)
    }
}
