//! Runs the user's command after a change, for `skein watch` and `skein render`.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::unix::fs::FileExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use cli_base::error::CommandError;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

/// One run of a command, without a shell.
pub(crate) struct Hook(Command);

impl Hook {
    /// Returns `None` for an empty command line.
    pub(crate) fn new(line: &[OsString]) -> Option<Self> {
        let (program, arguments) = line.split_first()?;
        let mut command = Command::new(program);
        command.args(arguments);
        Some(Self(command))
    }

    pub(crate) fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.0.env(name, value);
        self
    }

    /// Runs the command to its end, with `input` on its standard input.
    pub(crate) async fn run_with_input(mut self, input: &[u8]) -> Result<(), CommandError> {
        let run = async {
            // Unlike a pipe, a file need not be read, and is complete even if this process dies.
            let file = unnamed_file()?;
            file.write_all_at(input, 0)?;
            self.0.stdin(file).status().await
        };
        let status = run.await;
        self.outcome(status)
    }

    /// Runs the command with its output on standard error, and kills it after `timeout`.
    pub(crate) async fn run_within(mut self, timeout: Duration) -> Result<(), CommandError> {
        // Outside the terminal's process group, `sudo` could not ask for a password.
        let has_own_group = !io::stdin().is_terminal();
        if has_own_group {
            self.0.process_group(0);
        }
        let run = async {
            let mut child = self.0.stdin(Stdio::null()).stdout(io::stderr()).spawn()?;
            if let Ok(status) = tokio::time::timeout(timeout, child.wait()).await {
                return status;
            }
            let group = child.id().filter(|_| has_own_group);
            if let Some(group) = group.and_then(|id| Pid::from_raw(id.cast_signed())) {
                let _ = kill_process_group(group, Signal::KILL);
            }
            // This fails only if the command has changed its user.
            let _ = child.kill().await;
            Err(io::Error::other(format!("timed out after {timeout:?}")))
        };
        let status = run.await;
        self.outcome(status)
    }

    fn outcome(&self, status: io::Result<ExitStatus>) -> Result<(), CommandError> {
        let program = self.0.as_std().get_program().display();
        Err(CommandError::failed(match status {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => format!("`{program}` failed ({status})"),
            Err(error) => format!("failed to run `{program}`: {error}"),
        }))
    }
}

/// A file in memory, so that a value is written to no disk.
#[cfg(target_os = "linux")]
fn unnamed_file() -> io::Result<File> {
    use rustix::fs::{MemfdFlags, memfd_create};
    Ok(memfd_create("skein-value", MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn unnamed_file() -> io::Result<File> {
    tempfile::tempfile()
}
