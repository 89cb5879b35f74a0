//! The processes that outlast a command's first one, and the socket file that they leave.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid};
use rustix::process::{WaitOptions, wait};
use service_local::children;

use super::signals;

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

    /// Sends the stop signal to the command's first process.
    pub(super) fn stop_first(&mut self, pid: Pid, signal: Signal) {
        match getpgid(Some(pid)) {
            _ if !is_shell(pid) => ask_to_stop(pid, signal),
            // Bash ignores SIGQUIT, which is then for the program behind it.
            _ if signals::is_ignored(pid, signal) => ask_to_stop(pid, Signal::SIGTERM),
            // As with Ctrl-C, a shell acts on it only if the program that it waits for gets it too.
            Ok(group) if signal == Signal::SIGINT => {
                for pid in self.interrupted(group) {
                    ask_to_stop(pid, signal);
                }
            }
            _ => ask_to_stop(pid, signal),
        }
    }

    /// Records that SIGINT goes to a whole process group, and returns those that it reaches.
    pub(super) fn interrupted(&mut self, group: Pid) -> Vec<Pid> {
        let mut reached = self.all();
        reached.retain(|it| getpgid(Some(*it)) == Ok(group));
        reached.retain(|it| !signals::is_ignored(*it, Signal::SIGINT));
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
        let orphans = roots.iter().filter(|it| !self.spared.contains(it));
        for pid in orphans.filter(|it| self.signalled.insert(**it)) {
            // Without a handler, another signal may be ignored or dump core.
            let is_handled = signals::is_caught(*pid, stop_signal);
            ask_to_stop(
                *pid,
                if is_handled {
                    stop_signal
                } else {
                    Signal::SIGTERM
                },
            );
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

/// A script has the name of its file, so this looks at the program.
fn is_shell(pid: Pid) -> bool {
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let shells = ["sh", "dash", "bash", "ash", "ksh", "zsh", "busybox"];
    shells.iter().any(|it| program.ends_with(it))
}

fn children_of(parent: Pid) -> Vec<Pid> {
    let ids = children(parent.as_raw().cast_unsigned()).into_iter();
    ids.map(|it| Pid::from_raw(it.cast_signed())).collect()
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
