//! Finds the programs behind a wrapper script, which a signal for the command is meant for.

use std::ffi::OsStr;
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use service_local::children;

use super::signals::is_caught;

const SHELLS: [&str; 6] = ["sh", "dash", "bash", "ash", "ksh", "zsh"];
const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// Whether `pid` is a shell that would not pass `signal` on. Shells catch SIGINT even without a trap.
pub(super) fn is_wrapper(pid: Pid, signal: Signal) -> bool {
    is_shell(pid) && (signal == Signal::SIGINT || !is_caught(pid, signal))
}

/// `pid`, the wrappers below it, and the first other process of each branch. Parents come first.
pub(super) fn chain(pid: Pid, signal: Signal) -> Vec<Pid> {
    descend(pid, |it| is_wrapper(it, signal))
}

/// `pid` and all its descendants. Parents come first.
pub(super) fn tree(pid: Pid) -> Vec<Pid> {
    descend(pid, |_| true)
}

fn descend(pid: Pid, is_passed: impl Fn(Pid) -> bool) -> Vec<Pid> {
    let (mut chain, mut unvisited) = (Vec::new(), vec![pid]);
    while let Some(pid) = unvisited.pop() {
        if is_passed(pid) {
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

/// Like [`programs`], for a signal that must not end the command. It also passes a script that
/// would only run its `EXIT` trap.
pub(super) fn reloadable(pid: Pid, signal: Signal) -> Vec<Pid> {
    let is_passed = |it| is_wrapper(it, signal) || catches_only_to_exit(it, signal);
    let mut programs = descend(pid, is_passed);
    programs.retain(|it| !is_passed(*it));
    programs
}

/// With an `EXIT` trap, bash catches every signal that would kill it, even SIGVTALRM. Only the
/// script's text then shows whether `signal` has a trap of its own.
fn catches_only_to_exit(pid: Pid, signal: Signal) -> bool {
    !matches!(signal, Signal::SIGWINCH | Signal::SIGQUIT)
        && is_shell(pid)
        && is_caught(pid, Signal::SIGVTALRM)
        && !may_trap(&script_of(pid), signal)
}

/// The arguments of bash, and the start of the file that it keeps open as descriptor 255.
fn script_of(pid: Pid) -> String {
    let mut text = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let path = format!("/proc/{pid}/fd/255");
    // Reading a pipe would take the script away from the shell.
    if Path::new(&path).is_file()
        && let Ok(file) = fs::File::open(path)
    {
        let _ = file.take(SCRIPT_BYTES_MAX).read_to_end(&mut text);
    }
    String::from_utf8_lossy(&text).replace('\0', "\n")
}

/// A trap may span lines or be set in a loop, so the signal's name counts wherever it is not an
/// argument of `kill`.
fn may_trap(script: &str, signal: Signal) -> bool {
    let (name, number) = (signal.as_str(), (signal as i32).to_string());
    let mut lines = script.lines().filter(|it| !it.trim().starts_with('#'));
    lines.any(|line| {
        let words = || line.split(|it: char| it.is_whitespace() || ";'\"()".contains(it));
        let has_trap = words().any(|it| it == "trap");
        let is_name = |it: &str| [name, &name[3..]].contains(&&*it.to_ascii_uppercase());
        (has_trap || words().all(|it| it != "kill"))
            && words().any(|it| is_name(it) || (has_trap && it == number))
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trap_is_found_by_the_name_or_number_of_its_signal() {
        for script in [
            "trap reload HUP",
            "trap 'kill -HUP $!' exit sighup; wait",
            "trap '\n  reload\n' HUP",
            "trap reload 1 2",
            "for it in TERM HUP; do",
        ] {
            assert!(may_trap(script, Signal::SIGHUP), "{script}");
        }
        for script in [
            "trap 'rm -f $pid; kill -HUP $! 2>&1' EXIT USR1",
            " # HUP reloads it",
            "kill -s HUP $!",
            "nohup sleep 1",
        ] {
            assert!(!may_trap(script, Signal::SIGHUP), "{script}");
        }
    }
}
