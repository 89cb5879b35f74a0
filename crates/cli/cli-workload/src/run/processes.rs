//! The processes that outlast a command's first one, and the socket file that they leave.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid};
use rustix::process::{WaitOptions, wait};

use super::signals::{is_caught, is_ignored};
use super::wrapper::{self, children_of, is_wrapper};

/// The command's descendants. This process adopts them, so even a daemon stays below it.
pub(super) struct Processes {
    /// The children that are not the command's.
    helpers: Vec<Pid>,
    /// Those that were asked to stop. Many programs take a second signal as an order to abort.
    signalled: BTreeSet<Pid>,
    /// The command's own children of this process when the stop began.
    spared: Vec<Pid>,
}

impl Processes {
    /// Call it before the command first starts.
    pub(super) fn new() -> Self {
        Self {
            helpers: children_of(Pid::this()),
            signalled: BTreeSet::new(),
            spared: Vec::new(),
        }
    }

    /// Begins a stop. Until the first process has exited, the daemons that it has started are its own.
    pub(super) fn begin_stop(&mut self) {
        self.spared = self.roots();
    }

    /// Sends the stop signal to a process, or to the programs behind it if it is a wrapper script.
    pub(super) fn stop(&mut self, pid: Pid, signal: Signal) {
        if !is_wrapper(pid, signal) {
            return ask_to_stop(pid, signal);
        }
        let reached = if signal == Signal::SIGINT && !is_ignored(pid, signal) {
            // As with Ctrl-C, a shell acts on it only if the program that it waits for gets it too.
            let mut chain = wrapper::chain(pid, signal);
            chain.retain(|it| !is_ignored(*it, signal));
            chain
        } else if is_caught(pid, Signal::SIGTERM) || is_ignored(pid, Signal::SIGTERM) {
            wrapper::handlers(pid, signal)
        } else {
            Vec::new()
        };
        if reached.is_empty() {
            // This keeps the script from its next step. Its programs are then stopped as orphans.
            ask_to_stop(pid, Signal::SIGTERM);
        }
        for other in reached {
            if self.signalled.insert(other) || other == pid {
                ask_to_stop(other, signal);
            }
        }
    }

    /// Records that SIGINT goes to a whole process group, and returns those that it reaches.
    pub(super) fn interrupted(&mut self, group: Pid) -> Vec<Pid> {
        let mut reached = self.all();
        reached.retain(|it| getpgid(Some(*it)) == Ok(group));
        reached.retain(|it| !is_ignored(*it, Signal::SIGINT));
        self.signalled.extend(&reached);
        reached
    }

    /// Signals each process that has lost its parent, once. A process that has a parent is left to
    /// that, as the workers of gunicorn must be. Returns whether any remain.
    pub(super) fn stop_orphans(&mut self, stop_signal: Signal, has_first_exited: bool) -> bool {
        // Before that, this would take the exit status of the first process.
        if has_first_exited {
            self.spared.clear();
            while let Ok(Some((pid, _))) = wait(WaitOptions::NOHANG) {
                self.signalled.remove(&Pid::from_raw(pid.as_raw_pid()));
            }
        }
        let roots = self.roots();
        for &pid in &roots {
            if self.spared.contains(&pid) || !self.signalled.insert(pid) {
                continue;
            }
            if is_caught(pid, stop_signal) || is_wrapper(pid, stop_signal) {
                self.stop(pid, stop_signal);
            } else {
                // Without a handler, another signal may be ignored or dump core.
                ask_to_stop(pid, Signal::SIGTERM);
            }
        }
        if roots.is_empty() {
            self.signalled.clear();
        }
        !roots.is_empty()
    }

    pub(super) fn kill(&self) {
        for pid in self.all() {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }

    fn roots(&self) -> Vec<Pid> {
        let mut roots = children_of(Pid::this());
        roots.retain(|it| !self.helpers.contains(it));
        roots
    }

    /// Parents come first, so that a script does not go on to its next step.
    fn all(&self) -> Vec<Pid> {
        let (mut all, mut unvisited) = (Vec::new(), self.roots());
        while let Some(pid) = unvisited.pop() {
            unvisited.extend(children_of(pid));
            all.push(pid);
        }
        all
    }
}

/// An error means that the process has exited or changed its user, and is ignored.
fn ask_to_stop(pid: Pid, signal: Signal) {
    let _ = kill(pid, signal);
    // A suspended process handles the signal only after it continues.
    let _ = kill(pid, Signal::SIGCONT);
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
