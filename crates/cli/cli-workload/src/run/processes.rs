//! The processes that outlast a command's first one, and the socket file that they leave.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid};
use rustix::process::{WaitOptions, wait};

use super::pipes::Pipes;
use super::signals::{is_caught, is_ignored};
use super::wrapper::{self, children_of, is_wrapper};

/// A process that waits for a disk, or that has changed its user, can outlast SIGKILL.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a process may take to finish by itself after the last writer of its input has exited.
const READER_GRACE: Duration = Duration::from_secs(2);

/// The command's descendants. This process adopts them, so even a daemon stays below it.
pub(super) struct Processes {
    /// The children that are not the command's.
    helpers: Vec<Pid>,
    /// Those that were asked to stop. Many programs take a second signal as an order to abort.
    signalled: BTreeSet<Pid>,
    /// The command's own children of this process when the stop began.
    spared: Vec<Pid>,
    /// Those that read another's output, and until when they get no signal.
    readers: BTreeMap<Pid, Instant>,
    reader_grace: Duration,
    /// The signals that are held back from readers.
    deferred: BTreeMap<Pid, Signal>,
}

impl Processes {
    /// Call it before the command first starts.
    pub(super) fn new(stop_timeout: Duration) -> Self {
        Self {
            helpers: children_of(Pid::this()),
            signalled: BTreeSet::new(),
            spared: Vec::new(),
            readers: BTreeMap::new(),
            reader_grace: READER_GRACE.min(stop_timeout / 2),
            deferred: BTreeMap::new(),
        }
    }

    /// Begins a stop. Until the first process has exited, the daemons that it has started are its own.
    pub(super) fn begin_stop(&mut self, has_first_exited: bool) {
        self.spared = self.roots();
        // The last words of a crashed program may still be in a pipe.
        self.update_readers(has_first_exited);
    }

    /// Extends the grace of each reader that still has a writer, or of all.
    fn update_readers(&mut self, includes_all: bool) {
        let (pipes, now) = (Pipes::scan(), Instant::now());
        self.readers.retain(|_, until| *until > now);
        for pid in pipes.readers() {
            if includes_all || !pipes.sources(pid).is_empty() {
                self.readers.insert(pid, now + self.reader_grace);
            }
        }
    }

    /// Sends SIGINT to a process group that contains a pipeline, to its readers last. Returns
    /// `false` if there is no pipeline, and nothing was sent.
    pub(super) fn interrupt_pipeline(&mut self, group: Pid) -> bool {
        let (first, readers) = Pipes::scan().split(&self.interrupted(group));
        if readers.is_empty() {
            return false;
        }
        self.defer(readers, Signal::SIGINT);
        for pid in first {
            ask_to_stop(pid, Signal::SIGINT);
        }
        true
    }

    fn defer(&mut self, readers: Vec<Pid>, signal: Signal) {
        self.signalled.extend(&readers);
        self.deferred.extend(readers.iter().map(|it| (*it, signal)));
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
        let (first, readers) = Pipes::scan().split(&reached);
        self.defer(readers, signal);
        for other in first {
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
    /// that, as the workers of gunicorn must be. A reader outlives its writers. Returns whether any
    /// process remains.
    pub(super) fn stop_orphans(&mut self, stop_signal: Signal, has_first_exited: bool) -> bool {
        // Before that, this would take the exit status of the first process.
        if has_first_exited {
            self.spared.clear();
            while let Ok(Some((pid, _))) = wait(WaitOptions::NOHANG) {
                self.signalled.remove(&Pid::from_raw(pid.as_raw_pid()));
            }
        }
        let roots = self.roots();
        self.update_readers(false);
        for (pid, signal) in std::mem::take(&mut self.deferred) {
            if self.readers.contains_key(&pid) {
                self.deferred.insert(pid, signal);
            } else if self.all().contains(&pid) {
                ask_to_stop(pid, signal);
            }
        }
        for &pid in &roots {
            let must_wait = self.spared.contains(&pid) || self.readers.contains_key(&pid);
            if must_wait || !self.signalled.insert(pid) {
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
            self.readers.clear();
            self.deferred.clear();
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
        self.roots().into_iter().flat_map(wrapper::tree).collect()
    }
}

/// An error means that the process has exited or changed its user, and is ignored.
pub(super) fn ask_to_stop(pid: Pid, signal: Signal) {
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
