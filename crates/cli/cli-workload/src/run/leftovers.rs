//! What a command leaves behind that would keep its successor from listening.

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, wait};
use service_local::children;

/// The command's descendants. This process adopts them, so even a daemon stays below it.
pub(super) struct Leftovers {
    /// The children that are not the command's.
    helpers: Vec<u32>,
}

impl Leftovers {
    /// Call it before the command first starts.
    pub(super) fn new() -> Self {
        Self {
            helpers: children(std::process::id()),
        }
    }

    /// Reaps those that have exited, and signals the others. Returns whether any remain.
    pub(super) fn signal(&self, signal: Option<Signal>) -> bool {
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        let mut unvisited = children(std::process::id());
        unvisited.retain(|pid| !self.helpers.contains(pid));
        let remain = !unvisited.is_empty();
        while let Some(pid) = unvisited.pop() {
            unvisited.extend(children(pid));
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
        remain
    }
}

/// Removes the file of a Unix socket that has been closed.
pub(super) fn remove_socket(path: &Path) {
    // A stream socket that is still open gives another error, and sees no connection.
    let connected = UnixDatagram::unbound().and_then(|it| it.connect(path));
    if connected.is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused)
        && path
            .symlink_metadata()
            .is_ok_and(|it| it.file_type().is_socket())
    {
        let _ = std::fs::remove_file(path);
    }
}
