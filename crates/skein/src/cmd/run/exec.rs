//! The step between `fork` and the command's `exec`.
//!
//! Running code there directly would need `unsafe`. So the child first executes this binary again,
//! under another name, prepares itself, and then replaces itself with the command.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Command, ExitCode};

use rustix::process::{Signal, set_parent_process_death_signal};

use super::signals;
use crate::output::{Format, Output};
use crate::parent::PARENT_VARIABLE;

/// The `argv[0]` that selects this step.
pub(super) const PROGRAM_NAME: &str = "skein-exec";

/// The exit codes of a POSIX shell.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// A child process that becomes `command`.
pub(super) fn command(command: &[OsString]) -> Command {
    // This path still works after an upgrade has replaced the file.
    let mut child = Command::new("/proc/self/exe");
    child
        .arg0(PROGRAM_NAME)
        .arg(std::process::id().to_string())
        .args(command)
        .env_remove(PARENT_VARIABLE);
    child
}

/// Executes the command, and returns only on failure. Returns `None` if [`command`] did not make
/// these arguments.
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

    let error = Command::new(program).args(arguments).exec();
    let message = format!("skein: failed to run {}: {error}", program.display());
    Output::standard(Format::Text).note(&message);
    Some(ExitCode::from(match error.kind() {
        io::ErrorKind::NotFound => NOT_FOUND,
        _ => NOT_EXECUTABLE,
    }))
}
