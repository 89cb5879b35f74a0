//! Stops the descendants of this process, including those that left its process group or session.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, getpid, set_child_subreaper, wait};

use super::deadline::now;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The processes that this one starts, and all that they start.
pub(super) struct Descendants {
    /// The children of a shell that replaced itself with this program.
    inherited: Vec<Pid>,
}

impl Descendants {
    /// Makes this process the parent of every descendant that loses its own.
    pub(super) fn adopt() -> io::Result<Self> {
        let this = Pid::this();
        // This also fails for the /proc of another PID namespace, whose ids name other processes.
        if !Path::new(&format!("/proc/self/task/{this}/children")).exists() {
            return Err(io::Error::other(
                "child processes cannot be listed; mount /proc, on a kernel with \
                 CONFIG_PROC_CHILDREN",
            ));
        }
        set_child_subreaper(Some(getpid()))?;
        Ok(Self {
            inherited: children(this),
        })
    }

    /// Sends SIGTERM, and SIGKILL from `kill_at` on. Returns only when all have ended, even those
    /// that this user may not signal.
    pub(super) async fn stop(&self, kill_at: Duration) {
        if now() < kill_at {
            // A suspended process handles SIGTERM only after it continues.
            self.signal(&[Signal::SIGTERM, Signal::SIGCONT]);
        }
        loop {
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
            if self.roots().is_empty() {
                return;
            }
            if now() >= kill_at {
                self.signal(&[Signal::SIGKILL]);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Parents come first, so that a script does not go on to its next step.
    fn signal(&self, signals: &[Signal]) {
        let mut unvisited = self.roots();
        while let Some(pid) = unvisited.pop() {
            unvisited.extend(children(pid));
            for signal in signals {
                let _ = kill(pid, *signal);
            }
        }
    }

    fn roots(&self) -> Vec<Pid> {
        let mut roots = children(Pid::this());
        roots.retain(|pid| !self.inherited.contains(pid));
        roots
    }
}

fn children(parent: Pid) -> Vec<Pid> {
    let threads = fs::read_dir(format!("/proc/{parent}/task"));
    let lists: String = (threads.into_iter().flatten().flatten())
        .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
        .collect();
    // Every id is followed by a space.
    let ids = lists.split(' ').filter_map(|id| id.parse().ok());
    ids.map(Pid::from_raw).collect()
}
