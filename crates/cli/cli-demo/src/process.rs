//! The demo's child processes: nodes, upstreams, services and the dashboard.
//!
//! Children exit with the demo, however it exits. No other process is ever signalled.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use cli_base::error::{CommandError, DiagnosticLine};
use cli_base::parent::PARENT_VARIABLE;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::layout::{NodeLayout, UpstreamLayout};

/// Time a child gets to exit before it is killed. It exceeds a node's own shutdown timeouts:
/// leadership transfer (1 s), drain (8 s) and closing the remaining connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// A running child process.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    pid: u32,
}

/// Starts a node from its config file, appending to its log.
pub(crate) fn start_node(exe: &Path, node: &NodeLayout) -> std::io::Result<Process> {
    let mut command = Command::new(exe);
    command.args(["node", "--config"]).arg(&node.bootstrap);
    Process::start_logged(command, &node.log)
}

/// Starts an upstream.
pub(crate) fn start_upstream(exe: &Path, upstream: &UpstreamLayout) -> std::io::Result<Process> {
    let mut command = Command::new(exe);
    command.args(["upstream", "--name", &upstream.name, "--listen"]);
    command.arg(upstream.address.to_string());
    Process::start(command, Stdio::null(), Stdio::null())
}

impl Process {
    /// Starts `command`, appending its standard error to `log`.
    pub(crate) fn start_logged(command: Command, log: &Path) -> std::io::Result<Self> {
        Self::start(command, Stdio::null(), open_log(log)?)
    }

    /// Like [`Process::start_logged`], and keeps its standard output for [`Process::first_line`].
    pub(crate) fn start_piped(command: Command, log: &Path) -> std::io::Result<Self> {
        Self::start(command, Stdio::piped(), open_log(log)?)
    }

    fn start(mut command: Command, stdout: Stdio, log: Stdio) -> std::io::Result<Self> {
        let child = command
            .env(PARENT_VARIABLE, std::process::id().to_string())
            // Keep Ctrl-C away from the children, so that the demo can stop them in order.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        let pid = child
            .id()
            .ok_or_else(|| std::io::Error::other("the process exited immediately"))?;
        Ok(Self { child, pid })
    }

    /// Waits for the first line of standard output. Returns `None` if the process exits first.
    pub(crate) async fn first_line(&mut self) -> Option<String> {
        let stdout = BufReader::new(self.child.stdout.as_mut()?);
        stdout.lines().next_line().await.ok()?
    }

    /// The process id.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// The exit status, if the process has exited.
    pub(crate) fn exit_status(&mut self) -> Option<std::process::ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Returns an error with the end of `log`, if the process has exited.
    pub(crate) fn crash(&mut self, name: &str, log: &Path) -> Option<CommandError> {
        let status = self.exit_status()?;
        let text = std::fs::read_to_string(log).unwrap_or_default();
        let last: Vec<&str> = text.lines().rev().take(3).collect();
        let message = format!("{name} exited ({status}); last lines of {}:", log.display());
        Some(CommandError {
            diagnostics: (last.into_iter().rev())
                .map(DiagnosticLine::from_text)
                .collect(),
            ..CommandError::failed(message)
        })
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) async fn kill(&mut self) -> std::io::Result<()> {
        self.child.kill().await
    }

    /// Sends SIGTERM, then SIGKILL after [`STOP_TIMEOUT`].
    pub(crate) async fn stop(mut self) -> std::io::Result<()> {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid.filter(|_| self.exit_status().is_none()) {
            kill_process(pid, Signal::TERM)?;
        }
        match tokio::time::timeout(STOP_TIMEOUT, self.child.wait()).await {
            Ok(status) => status.map(|_| ()),
            Err(_) => self.kill().await,
        }
    }
}

fn open_log(path: &Path) -> std::io::Result<Stdio> {
    Ok(File::options().create(true).append(true).open(path)?.into())
}

/// Writes a file that passes a secret to a child.
pub(crate) fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    let mut options = File::options();
    options.create(true).write(true).truncate(true).mode(0o600);
    options.open(path)?.write_all(text.as_bytes())
}

/// The path of the running binary.
pub(crate) fn current_binary() -> std::io::Result<PathBuf> {
    std::env::current_exe()
}
