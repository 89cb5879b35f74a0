//! The demo's child processes: nodes and upstreams.
//!
//! Children exit with the demo, however it exits. No other process is ever signalled.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::layout::{NodeLayout, UpstreamLayout};
use crate::parent::PARENT_VARIABLE;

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
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(&node.log)?;
    let mut command = Command::new(exe);
    command.args(["node", "--config"]).arg(&node.bootstrap);
    Process::start(command, log)
}

/// Starts an upstream.
pub(crate) fn start_upstream(exe: &Path, upstream: &UpstreamLayout) -> std::io::Result<Process> {
    let mut command = Command::new(exe);
    command.args(["upstream", "--name", &upstream.name, "--listen"]);
    command.arg(upstream.address.to_string());
    Process::start(command, Stdio::null())
}

impl Process {
    fn start(mut command: Command, log: impl Into<Stdio>) -> std::io::Result<Self> {
        let child = command
            .env(PARENT_VARIABLE, std::process::id().to_string())
            // Keep Ctrl-C away from the children, so that the demo can stop them in order.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        let pid = child
            .id()
            .ok_or_else(|| std::io::Error::other("the process exited immediately"))?;
        Ok(Self { child, pid })
    }

    /// The process id.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// The exit status, if the process has exited.
    pub(crate) fn exit_status(&mut self) -> Option<std::process::ExitStatus> {
        self.child.try_wait().ok().flatten()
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

/// The path of the running binary.
pub(crate) fn current_binary() -> std::io::Result<PathBuf> {
    std::env::current_exe()
}
