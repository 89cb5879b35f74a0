//! The guard: the command's parent, which stops it unless `skein lock` keeps extending the deadline.
//!
//! The command stays in the process group of `skein lock`, where the terminal treats it as usual.
//! The guard moves to a session of its own, so that Ctrl-Z and signals to that group miss it.
//!
//! One pipe brings the deadline of each acknowledged keep-alive, and closing it stops the command.
//! Another returns the wait status of a command that ended by itself.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use cli_base::client::runner::run_local;
use cli_base::client::session::block_on;
use cli_base::output::Format;
use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::deadline::{Deadline, now, sleep_until};
use super::descendants::Descendants;
use crate::run::child::Child;
use crate::run::exec::Launcher;
use crate::run::failed_to_start;
use crate::run::signals::Signals;

/// The first argument of a guard. [`Setup`] and the command follow it.
const MARKER: &str = "--lock-guard";

#[derive(Serialize, Deserialize)]
struct Setup {
    renewals: RawFd,
    report: RawFd,
    deadline: Deadline,
}

/// The guard, as `skein lock` controls it.
pub(super) struct Guard {
    process: Child,
    status: Option<ExitStatus>,
    renewals: Option<PipeWriter>,
    report: PipeReader,
}

/// How the command ended.
pub(super) enum Outcome {
    /// By itself, or by a signal from elsewhere.
    Exited(ExitStatus),
    /// It was stopped at the deadline or by [`Guard::finish`].
    Stopped,
    /// It was stopped because the guard ended with this status.
    GuardFailed(ExitStatus),
}

impl Guard {
    pub(super) fn spawn(
        command: &[OsString],
        variables: Vec<(&'static str, OsString)>,
        deadline: Deadline,
    ) -> io::Result<Self> {
        let (inherited_renewals, renewals) = io::pipe()?;
        let (report, inherited_report) = io::pipe()?;
        fcntl_setfd(&inherited_renewals, FdFlags::empty())?;
        fcntl_setfd(&inherited_report, FdFlags::empty())?;
        ioctl_fionbio(&renewals, true)?;
        let setup = serde_json::to_string(&Setup {
            renewals: inherited_renewals.as_raw_fd(),
            report: inherited_report.as_raw_fd(),
            deadline,
        })?;
        let mut line = Vec::from(["/proc/self/exe", MARKER, &setup].map(OsString::from));
        line.extend_from_slice(command);
        let launcher = Launcher {
            variables,
            ..Launcher::default()
        };
        Ok(Self {
            process: Child::spawn(&launcher, &line, false)?,
            status: None,
            renewals: Some(renewals),
            report,
        })
    }

    /// If this fails, the previous deadline stays, which the store still guarantees.
    pub(super) fn extend(&mut self, deadline: Deadline) {
        if let Some(pipe) = &mut self.renewals {
            let _ = send(pipe, deadline);
        }
    }

    /// Passes signals on until the guard has ended. It is cancel safe.
    pub(super) async fn wait(&mut self, signals: &Signals) {
        if self.status.is_none() {
            self.status = self.process.supervise(signals).await.ok();
        }
    }

    /// Stops whatever is still running, and waits until it has ended.
    pub(super) async fn finish(
        mut self,
        deadline: Deadline,
        signals: &Signals,
        descendants: &Descendants,
    ) -> Outcome {
        self.renewals = None;
        let kill_at = deadline.kill_at(now());
        tokio::select! {
            () = self.wait(signals) => {}
            () = sleep_until(kill_at) => {}
        }
        descendants.stop(kill_at).await;
        let mut raw = [0; 4];
        match (self.report.read_exact(&mut raw), self.status) {
            (Ok(()), _) => Outcome::Exited(ExitStatus::from_raw(i32::from_be_bytes(raw))),
            (Err(_), Some(status)) if !status.success() => Outcome::GuardFailed(status),
            (Err(_), _) => Outcome::Stopped,
        }
    }
}

/// Runs the guard. Returns `None` if `Guard::spawn` did not make these arguments.
pub fn dispatch(arguments: &[OsString]) -> Option<ExitCode> {
    match arguments {
        [_, marker, setup, command @ ..] if marker == MARKER => {
            let setup = serde_json::from_str(setup.to_str()?).ok()?;
            let work = async { run(setup, command).await.map_err(failed_to_start) };
            Some(run_local(Format::Text, |_| block_on(Box::pin(work))))
        }
        _ => None,
    }
}

async fn run(setup: Setup, command: &[OsString]) -> io::Result<()> {
    // Taking ownership of an inherited descriptor would need `unsafe`, so each is opened again.
    let path = |descriptor: RawFd| format!("/proc/self/fd/{descriptor}");
    let mut renewals = pipe::OpenOptions::new().open_receiver(path(setup.renewals))?;
    let mut report = File::options().write(true).open(path(setup.report))?;
    nix::unistd::close(setup.renewals)?;
    nix::unistd::close(setup.report)?;
    // The closed pipe reports the parent's death. The signal would be a second SIGTERM.
    rustix::process::set_parent_process_death_signal(None)?;
    // Without "skein" in the name, `pkill -9 skein` leaves the guard to stop the command.
    rustix::thread::set_name(c"lock-guard")?;
    let descendants = Descendants::adopt()?;
    let signals = Signals::intercept(false)?;
    let mut deadline = setup.deadline;
    if now() >= deadline.terminate_at() {
        return Ok(());
    }
    let mut child = Child::spawn(&Launcher::default(), command, false)?;
    rustix::process::setsid()?;
    tokio::select! {
        biased;
        () = follow(&mut renewals, &mut deadline) => {}
        status = child.supervise(&signals) => {
            let _ = status.and_then(|it| report.write_all(&it.into_raw().to_be_bytes()));
        }
    }
    descendants.stop(deadline.kill_at(now())).await;
    Ok(())
}

/// Small writes to a pipe are atomic, so a cancelled [`receive`] has consumed nothing.
fn send(renewals: &mut PipeWriter, Deadline { sent, ttl }: Deadline) -> io::Result<()> {
    let nanos = [sent, ttl].map(|it| u64::try_from(it.as_nanos()).unwrap_or(0).to_be_bytes());
    renewals.write_all(nanos.as_flattened())
}

async fn receive(renewals: &mut pipe::Receiver) -> io::Result<Deadline> {
    let mut nanos = [[0; 8]; 2];
    renewals.read_exact(nanos.as_flattened_mut()).await?;
    let [sent, ttl] = nanos.map(|it| Duration::from_nanos(u64::from_be_bytes(it)));
    Ok(Deadline { sent, ttl })
}

/// Keeps `deadline` current, and returns when the command must be stopped.
async fn follow(renewals: &mut pipe::Receiver, deadline: &mut Deadline) {
    loop {
        tokio::select! {
            biased;
            received = receive(renewals) => match received {
                Ok(received) => *deadline = received,
                Err(_) => return,
            },
            () = sleep_until(deadline.terminate_at()) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_renewal_with_a_shorter_ttl_stops_the_command_sooner() {
        let (reader, mut writer) = io::pipe().unwrap();
        let mut renewals = pipe::Receiver::from_owned_fd(reader.into()).unwrap();
        let [mut deadline, shorter] = [3_600_000, 100].map(|millis| Deadline {
            sent: now(),
            ttl: Duration::from_millis(millis),
        });
        send(&mut writer, shorter).unwrap();
        let stopped = timeout(
            Duration::from_secs(60),
            follow(&mut renewals, &mut deadline),
        );
        stopped.await.expect("the guard stops the command");
        assert_eq!((deadline.sent, deadline.ttl), (shorter.sent, shorter.ttl));
    }
}
