//! `--probe-command`: a health check that runs beside the command, as its user and in its network.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::child::OtherChild;
use super::exec::{self, Launcher};

/// A probe may take this long, or its interval if that is longer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The longest interval until the first probe passes.
const START_INTERVAL: Duration = Duration::from_millis(500);
/// How many probes in a row must fail before the instance is unhealthy.
const UNHEALTHY_THRESHOLD: u32 = 2;

/// A shell command that exits with 0 while the instance is healthy.
pub(super) struct Probe<'a> {
    pub(super) script: &'a OsStr,
    pub(super) interval: Duration,
    pub(super) launcher: Launcher,
    pub(super) child: OtherChild,
}

/// Kills what is left of a probe when it is dropped.
struct ProcessGroup(Pid);

impl Probe<'_> {
    /// Publishes each change of the instance's problem.
    pub(super) async fn run(&self, health: &watch::Sender<Option<String>>) -> Infallible {
        let mut interval = self.interval.min(START_INTERVAL);
        let mut failures = 0_u32;
        let mut published = None;
        loop {
            sleep(interval).await;
            let problem = self.attempt().await.err();
            if problem.is_some() {
                failures = failures.saturating_add(1);
            } else {
                (failures, interval) = (0, self.interval);
            }
            let is_certain = failures == 0 || failures >= UNHEALTHY_THRESHOLD;
            if is_certain && published.as_ref() != Some(&problem) {
                health.send_replace(problem.clone());
                published = Some(problem);
            }
        }
    }

    async fn attempt(&self) -> Result<(), String> {
        let line: [OsString; 3] = ["/bin/sh".into(), "-c".into(), self.script.into()];
        let mut command = self.launcher.command(&line);
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        for name in exec::PID_VARIABLES.into_iter().chain(["NOTIFY_SOCKET"]) {
            command.env_remove(name);
        }
        let pid = self.launcher.spawn(command);
        let pid = pid.map_err(|error| format!("the probe command failed to start: {error}"))?;
        let _group = ProcessGroup(pid);
        match timeout(self.interval.max(TIMEOUT), self.child.exit_of(pid)).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("the probe command failed ({status})")),
            _ => Err("the probe command timed out".to_owned()),
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}
