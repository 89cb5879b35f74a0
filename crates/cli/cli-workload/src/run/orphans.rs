//! Stops a server or worker on the machine's network when `skein run` has gone, even by SIGKILL.
//!
//! The kernel's parent-death signal reaches only the command's first process, and not even that once
//! it has switched user, so a helper process sends all the signals. With `skein run` gone, the
//! command's processes no longer form one tree. The helper knows them by their process group, by a
//! variable that they inherit, or by their parent.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use service_netns::create::helper;

use super::exec::{Launcher, REAPER_VARIABLE};
use super::processes::{KILL_TIMEOUT, ask_to_stop};

/// It does not contain `skein`, so that it survives `pkill -9 skein`.
pub(super) const PROGRAM_NAME: &str = "run-reaper";

const MARKER_VARIABLE: &str = "SKEIN_RUN_ID";
const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// The connection to the helper, which acts when it is closed.
pub(super) struct OrphanReaper(UnixStream);

impl OrphanReaper {
    /// Starts the helper, and marks the processes of `launcher` for it.
    pub(super) fn start(launcher: &mut Launcher, stop_timeout: Duration) -> io::Result<Self> {
        let id = format!("{:032x}", rand::random::<u128>());
        let arguments = [id.clone(), stop_timeout.as_millis().to_string()];
        let stream = helper::spawn(PROGRAM_NAME, &arguments)?;
        stream.set_nonblocking(true)?;
        launcher.variables.push((MARKER_VARIABLE, id.into()));
        launcher.variables.push((REAPER_VARIABLE, "1".into()));
        Ok(Self(stream))
    }

    /// Names the command's first process. `None` keeps a reused id from being taken for it.
    pub(super) fn set_first(&self, first: Option<Pid>) {
        let line = format!("{}\n", first.map(|it| it.to_string()).unwrap_or_default());
        // This fails only if the helper was killed or suspended.
        let _ = (&self.0).write_all(line.as_bytes());
    }
}

/// The helper's main function. Returns `None` if [`OrphanReaper::start`] did not make these arguments.
pub(super) fn run(arguments: &[OsString]) -> Option<ExitCode> {
    let [id, stop_timeout] = arguments else {
        return None;
    };
    let stop_timeout = Duration::from_millis(stop_timeout.to_str()?.parse().unwrap_or(u64::MAX));
    let _ = helper::set_name(PROGRAM_NAME);
    let last_line = io::stdin().lines().map_while(Result::ok).last();
    let mut command = Command {
        marker: format!("{MARKER_VARIABLE}={}", id.to_str()?),
        first: last_line.and_then(|it| it.parse().ok()).map(Pid::from_raw),
        members: BTreeSet::new(),
    };
    let (started, mut signalled) = (Instant::now(), BTreeSet::new());
    while started.elapsed() < stop_timeout.saturating_add(KILL_TIMEOUT)
        && let all @ [_, ..] = &command.scan()[..]
    {
        for process in all {
            // A process that has a parent is left to that, as in an ordinary stop.
            let is_orphan = all.iter().all(|it| it.pid != process.parent);
            if started.elapsed() >= stop_timeout {
                let _ = kill(process.pid, Signal::SIGKILL);
            } else if is_orphan && signalled.insert(process.pid) {
                ask_to_stop(process.pid, Signal::SIGTERM);
            }
        }
        thread::sleep(SCAN_INTERVAL);
    }
    Some(ExitCode::SUCCESS)
}

/// What identifies the command's processes.
struct Command {
    marker: String,
    /// Its id is also that of an instance's process group.
    first: Option<Pid>,
    /// The result of the last scan.
    members: BTreeSet<Pid>,
}

struct Process {
    pid: Pid,
    parent: Pid,
    group: Pid,
}

impl Command {
    /// The processes that are left.
    fn scan(&mut self) -> Vec<Process> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|it| it.file_name().to_str()?.parse().ok());
        let all = pids.map(Pid::from_raw).filter_map(Process::read);
        let (mut found, mut others): (Vec<_>, Vec<_>) = all.partition(|it| self.includes(it));
        let mut next = 0;
        while let Some(parent) = found.get(next).map(|it| it.pid) {
            found.extend(others.extract_if(.., |it| it.parent == parent));
            next += 1;
        }
        self.members = found.iter().map(|it| it.pid).collect();
        self.first
            .take_if(|first| found.iter().all(|it| ![it.pid, it.group].contains(first)));
        found
    }

    fn includes(&self, process: &Process) -> bool {
        let has_marker = || {
            let variables = fs::read(format!("/proc/{}/environ", process.pid)).unwrap_or_default();
            (variables.split(|byte| *byte == 0)).any(|it| it == self.marker.as_bytes())
        };
        self.members.contains(&process.pid)
            || (self.first).is_some_and(|first| [process.pid, process.group].contains(&first))
            || has_marker()
    }
}

impl Process {
    /// `None` if it has exited.
    fn read(pid: Pid) -> Option<Self> {
        let text = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let text = String::from_utf8_lossy(&text);
        // The name before these fields may contain anything.
        let mut fields = text.rsplit_once(')')?.1.split_ascii_whitespace();
        fields.next().filter(|state| *state != "Z")?;
        let mut id = || fields.next()?.parse().ok().map(Pid::from_raw);
        Some(Self {
            pid,
            parent: id()?,
            group: id()?,
        })
    }
}
