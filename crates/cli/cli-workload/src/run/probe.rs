//! `--probe-command` and `--check-command`, which run beside the command, as its user and in its
//! network.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Gid, Pid};
use service_settings::offer::Offer;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::child::OtherChildren;
use super::exec::{self, Launcher};
use super::settings::directory::Directory;

/// A probe may take this long, or its interval if that is longer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The longest interval until the first probe passes.
const START_INTERVAL: Duration = Duration::from_millis(500);
/// How many probes in a row must fail before the instance is unhealthy.
const UNHEALTHY_THRESHOLD: u32 = 2;

/// A shell command that exits with 0 if all is well.
pub(super) struct Probe<'a> {
    pub(super) script: &'a OsStr,
    pub(super) launcher: Launcher,
    pub(super) child: OtherChildren,
}

/// Kills what is left of a probe when it is dropped.
struct ProcessGroup(Pid);

impl Probe<'_> {
    /// Publishes each change of the instance's problem.
    pub(super) async fn run(
        &self,
        every: Duration,
        health: &watch::Sender<Option<String>>,
    ) -> Infallible {
        let mut interval = every.min(START_INTERVAL);
        let mut failures = 0_u32;
        let mut published = None;
        loop {
            sleep(interval).await;
            let problem = self
                .attempt(every.max(TIMEOUT), Stdio::null)
                .await
                .err()
                .map(|it| format!("the probe command {it}"));
            if problem.is_some() {
                failures = failures.saturating_add(1);
            } else {
                (failures, interval) = (0, every);
            }
            let is_certain = failures == 0 || failures >= UNHEALTHY_THRESHOLD;
            if is_certain && published.as_ref() != Some(&problem) {
                health.send_replace(problem.clone());
                published = Some(problem);
            }
        }
    }

    /// Examines `offer` in a directory of its own. The output may quote a Secret, so it stays here.
    pub(super) async fn check(mut self, offer: Offer, group: Option<Gid>) -> Result<(), String> {
        let mut directory = Directory::temporary()
            .ok_or("no temporary directory is writable for the check command")?;
        let written = group
            .map_or(Ok(()), |it| directory.share_with(it))
            .and_then(|()| directory.write(&offer.files));
        written
            .map_err(|error| format!("failed to write the files for the check command: {error}"))?;
        self.launcher
            .variables
            .push(("SKEIN_SETTINGS_DIR", directory.path().into()));
        self.launcher.settings = offer.env;
        let result = self
            .attempt(offer.rules.start_timeout.max(TIMEOUT), || {
                std::io::stderr().into()
            })
            .await;
        result.map_err(|it| {
            format!("the check command {it}; its output is in the log of `skein run`")
        })
    }

    async fn attempt(&self, limit: Duration, output: fn() -> Stdio) -> Result<(), String> {
        let line: [OsString; 3] = ["/bin/sh".into(), "-c".into(), self.script.into()];
        let mut command = self.launcher.command(&line);
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(output())
            .stderr(output());
        for name in exec::PID_VARIABLES.into_iter().chain(["NOTIFY_SOCKET"]) {
            command.env_remove(name);
        }
        let pid = self.launcher.spawn(command);
        let pid = pid.map_err(|error| format!("failed to start: {error}"))?;
        let _group = ProcessGroup(pid);
        match timeout(limit, self.child.exit_of(pid)).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("failed ({status})")),
            _ => Err("timed out".to_owned()),
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}
