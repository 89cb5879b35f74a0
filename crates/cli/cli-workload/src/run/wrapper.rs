//! Finds the programs behind a wrapper script, which a signal for the command is meant for.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use service_local::children;

use super::signals::is_caught;

const SHELLS: [&str; 6] = ["sh", "dash", "bash", "ash", "ksh", "zsh"];

/// Whether `pid` is a shell that would not pass `signal` on. Shells catch SIGINT even without a trap.
pub(super) fn is_wrapper(pid: Pid, signal: Signal) -> bool {
    is_shell(pid) && (signal == Signal::SIGINT || !is_caught(pid, signal))
}

/// `pid`, the wrappers below it, and the first other process of each branch. Parents come first.
pub(super) fn chain(pid: Pid, signal: Signal) -> Vec<Pid> {
    let (mut chain, mut unvisited) = (Vec::new(), vec![pid]);
    while let Some(pid) = unvisited.pop() {
        if is_wrapper(pid, signal) {
            unvisited.extend(children_of(pid));
        }
        chain.push(pid);
    }
    chain
}

/// The processes of the [`chain`] that are no wrappers.
pub(super) fn programs(pid: Pid, signal: Signal) -> Vec<Pid> {
    let mut programs = chain(pid, signal);
    programs.retain(|it| !is_wrapper(*it, signal));
    programs
}

/// The [`programs`] that have a handler. The signal would kill the others, such as a `tee`.
pub(super) fn handlers(pid: Pid, signal: Signal) -> Vec<Pid> {
    let mut handlers = programs(pid, signal);
    handlers.retain(|it| is_caught(*it, signal));
    handlers
}

pub(super) fn children_of(parent: Pid) -> Vec<Pid> {
    let ids = children(parent.as_raw().cast_unsigned()).into_iter();
    ids.map(|it| Pid::from_raw(it.cast_signed())).collect()
}

/// A script has the name of its file, so this looks at the program.
fn is_shell(pid: Pid) -> bool {
    let path = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let program = name_of(path.as_os_str().as_bytes());
    if program != "busybox" {
        return SHELLS.contains(&program);
    }
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut names = line.split(|byte| *byte == 0).map(name_of);
    let applet = names.find(|it| *it != "busybox");
    applet.is_some_and(|it| SHELLS.contains(&it))
}

/// The kernel adds a suffix to the path of a program that an upgrade has replaced.
fn name_of(path: &[u8]) -> &str {
    let name = Path::new(OsStr::from_bytes(path)).file_name();
    let name = name.and_then(OsStr::to_str).unwrap_or_default();
    name.trim_end_matches(" (deleted)")
}
