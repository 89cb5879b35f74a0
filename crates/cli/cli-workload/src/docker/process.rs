//! A container's first process, and its network namespace.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::signal::Signal;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open, pidfd_send_signal};
use service_netns::Namespace;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::run::settings::Reloadable;

/// Handles that keep their meaning when the pid is reused.
pub(super) struct Process {
    pid: i32,
    pidfd: AsyncFd<OwnedFd>,
    network: File,
}

impl Process {
    /// Returns `None` if there is no such process.
    pub(super) fn open(pid: i32) -> io::Result<Option<Self>> {
        let open = || -> io::Result<Self> {
            let pidfd = pidfd_open(Pid::from_raw(pid).ok_or(Errno::SRCH)?, PidfdFlags::empty())?;
            #[allow(
                deprecated,
                reason = "sound for an `OwnedFd` that is never replaced; its successor is unsafe"
            )]
            let pidfd = AsyncFd::with_interest(pidfd, Interest::READABLE)?;
            Ok(Self {
                pid,
                pidfd,
                network: File::open(format!("/proc/{pid}/ns/net"))?,
            })
        };
        open()
            .map(Some)
            .or_else(|error| match Errno::from_io_error(&error) {
                Some(Errno::SRCH | Errno::NOENT) => Ok(None),
                _ => Err(io::Error::other(format!(
                    "failed to open its process {pid}: {error}"
                ))),
            })
    }

    /// Waits for the exit, which needs no engine.
    pub(super) async fn exited(&self) {
        // This fails only when the runtime shuts down.
        let _ = self.pidfd.readable().await;
    }

    /// Whether it shares the network of this process or of init.
    pub(super) fn is_on_machine_network(&self) -> io::Result<bool> {
        let network = self.network.metadata()?;
        Ok(is_same(&network, &fs::metadata("/proc/self/ns/net")?)
            || fs::metadata("/proc/1/ns/net").is_ok_and(|init| is_same(&network, &init)))
    }

    /// Whether its namespace can be the one that the engine has mounted on `file`. If the engine
    /// has a mount namespace of its own, only the empty mount point is visible.
    pub(super) fn matches(&self, file: &Path) -> io::Result<bool> {
        let network = self.network.metadata()?;
        Ok(fs::metadata(file).is_ok_and(|it| it.dev() != network.dev() || is_same(&it, &network)))
    }

    /// Whether it is an entry point that holds the application back until it is attached.
    pub(super) fn awaits_ready_marker(&self) -> bool {
        let line = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&line).contains("@skein-ready")
    }

    pub(super) fn enter_network(&self) -> io::Result<Namespace> {
        Namespace::enter(self.network.try_clone()?.into())
    }
}

impl Reloadable for Process {
    fn handles(&self, signal: Signal) -> bool {
        has_handler(self.pid, signal as i32)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        let signal = rustix::process::Signal::from_named_raw(signal as i32).ok_or(Errno::INVAL)?;
        match pidfd_send_signal(self.pidfd.get_ref(), signal) {
            Err(Errno::SRCH) => Ok(()),
            result => Ok(result?),
        }
    }
}

/// Whether a process has a handler for a signal. In doubt it has.
pub(super) fn has_handler(pid: i32, signal: i32) -> bool {
    let is_caught = || {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let mask = status.lines().find_map(|it| it.strip_prefix("SigCgt:"))?;
        let bit = 1_u64.checked_shl(u32::try_from(signal).ok()?.checked_sub(1)?)?;
        Some(u64::from_str_radix(mask.trim(), 16).ok()? & bit != 0)
    };
    is_caught().unwrap_or(true)
}

fn is_same(a: &Metadata, b: &Metadata) -> bool {
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}
