//! The step between `fork` and the command's `exec`.
//!
//! Running code there directly would need `unsafe`. So the child first executes this binary again,
//! under another name, prepares itself, and then replaces itself with the command.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Command, ExitCode};

use nix::unistd::Pid;
use rustix::process::{Signal, set_parent_process_death_signal};
use service_netns::Namespace;

use super::signals;
use crate::output::{Format, Output};
use crate::parent::PARENT_VARIABLE;

/// The `argv[0]` that selects this step.
pub(super) const PROGRAM_NAME: &str = "skein-exec";

/// The exit codes of a POSIX shell.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// systemd's sockets and watchdog are only for the process that these variables name.
pub(super) const PID_VARIABLES: [&str; 2] = ["LISTEN_PID", "WATCHDOG_PID"];

/// Starts a command's processes.
#[derive(Default)]
pub(crate) struct Launcher {
    pub(crate) variables: Vec<(&'static str, OsString)>,
    pub(crate) namespace: Option<Namespace>,
}

impl Launcher {
    /// A child process that becomes the command `line`.
    pub(super) fn command(&self, line: &[OsString]) -> Command {
        // This path still works after an upgrade has replaced the file.
        let mut child = Command::new("/proc/self/exe");
        child
            .arg0(PROGRAM_NAME)
            .arg(std::process::id().to_string())
            .args(line)
            .envs(self.variables.iter().cloned())
            .env_remove(PARENT_VARIABLE);
        child
    }

    pub(super) fn spawn(&self, mut command: Command) -> io::Result<Pid> {
        let child = match &self.namespace {
            Some(namespace) => namespace.run(move || command.spawn())??,
            None => command.spawn()?,
        };
        Ok(Pid::from_raw(child.id().cast_signed()))
    }
}

/// Executes the command, and returns only on failure. Returns `None` if [`Launcher::command`] did
/// not make these arguments.
pub(super) fn run(arguments: &[OsString]) -> Option<ExitCode> {
    let [parent, program, arguments @ ..] = arguments else {
        return None;
    };
    let parent: u32 = parent.to_str()?.parse().ok()?;
    // Without `skein run`, the command would hold its port but get no calls.
    let _ = set_parent_process_death_signal(Some(Signal::TERM));
    if parent_id() != parent {
        return Some(ExitCode::FAILURE);
    }
    // The allocator disables huge pages at start-up, and `exec` would preserve that.
    let _ = rustix::thread::disable_transparent_huge_pages(false);
    signals::restore();

    let mut command = Command::new(program);
    for name in PID_VARIABLES {
        if std::env::var(name).is_ok_and(|pid| pid.parse() == Ok(parent)) {
            command.env(name, std::process::id().to_string());
        }
    }
    // An optional second check of `LISTEN_PID`, which would still name the parent.
    command.env_remove("LISTEN_PIDFDID");
    let error = command.args(arguments).exec();
    let message = format!("skein: failed to run {}: {error}", program.display());
    Output::standard(Format::Text).note(&message);
    Some(ExitCode::from(match error.kind() {
        io::ErrorKind::NotFound => NOT_FOUND,
        _ => NOT_EXECUTABLE,
    }))
}
