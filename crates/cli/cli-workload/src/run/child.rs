//! The command's process: passing signals on, job control, and reaping.
//!
//! A command that only makes calls stays in this process group, where the terminal treats it as
//! usual. An instance gets a group of its own, so that Ctrl-C reaches it only after the drain. It
//! is given the terminal when it tries to read or configure it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitStatus;
use std::rc::Rc;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgrp, getsid};
use rustix::process::{WaitOptions, wait, waitpid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::oneshot;

use super::exec::Launcher;
use super::pipes::Pipes;
use super::settings::Reloadable;
use super::signals::{self, Received, Signals};
use super::wrapper;

/// The running command.
pub(crate) struct Child {
    pub(super) pid: Pid,
    has_own_group: bool,
    state_changes: unix::Signal,
    pub(super) other: OtherChildren,
}

/// Passes on the exit statuses of other children, because [`Child::wait`] reaps them all.
#[derive(Clone, Default)]
pub(super) struct OtherChildren(Rc<RefCell<BTreeMap<Pid, oneshot::Sender<ExitStatus>>>>);

impl OtherChildren {
    /// It reaps the child itself while the command is not running.
    pub(super) async fn exit_of(&self, pid: Pid) -> io::Result<ExitStatus> {
        let (status, mut receiver) = oneshot::channel();
        self.0.borrow_mut().retain(|_, it| !it.is_closed());
        self.0.borrow_mut().insert(pid, status);
        let mut changes = unix::signal(SignalKind::child())?;
        loop {
            let own = rustix::process::Pid::from_raw(pid.as_raw());
            if let Ok(Some((_, status))) = waitpid(own, WaitOptions::NOHANG) {
                return Ok(ExitStatus::from_raw(status.as_raw()));
            }
            tokio::select! {
                biased;
                status = &mut receiver => return status.map_err(io::Error::other),
                _ = changes.recv() => {}
            }
        }
    }

    fn on_change(&self, pid: Pid, status: ExitStatus) {
        if status.stopped_signal().is_none()
            && let Some(awaited) = self.0.borrow_mut().remove(&pid)
        {
            let _ = awaited.send(status);
        }
    }
}

impl Child {
    pub(crate) fn spawn(
        launcher: &Launcher,
        line: &[OsString],
        has_own_group: bool,
    ) -> io::Result<Self> {
        let state_changes = unix::signal(SignalKind::child())?;
        let mut command = launcher.command(line);
        if has_own_group {
            command.process_group(0);
        }
        Ok(Self {
            pid: launcher.spawn(command)?,
            has_own_group,
            state_changes,
            other: OtherChildren::default(),
        })
    }

    /// Passes a signal on. Returns the process group, if all of one has received it. An error means
    /// that the command has exited or changed its user, and is ignored.
    pub(super) fn forward(&self, received: Received) -> Option<Pid> {
        use Signal::{SIGCONT, SIGHUP, SIGINT, SIGTSTP};
        let signal = received.signal;
        if !self.has_own_group {
            // On a hang-up, the terminal signals only the session leader.
            let is_leader = getsid(None) == Ok(Pid::this());
            if received.is_from_terminal && !(signal == SIGHUP && is_leader) {
                return Some(getpgrp());
            }
        } else if received.is_from_terminal || matches!(signal, SIGINT | SIGTSTP | SIGCONT) {
            // A shell script acts on these only if the program that it waits for gets them too.
            let _ = killpg(self.pid, signal);
            return Some(self.pid);
        }
        let _ = kill(self.pid, signal);
        None
    }

    /// Whether the command ignores `signal`, as a script's background job does with SIGINT.
    pub(super) fn ignores(&self, signal: Signal) -> bool {
        signals::is_ignored(self.pid, signal)
    }

    /// Passes every signal on until the command has ended. It is cancel safe.
    pub(crate) async fn supervise(&mut self, signals: &Signals) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                status = self.wait() => return status,
                received = signals.next() => {
                    self.forward(received?);
                }
            }
        }
    }

    /// Waits until the command has ended, and reaps adopted processes meanwhile. It is cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            while let Some((pid, status)) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED)? {
                let pid = Pid::from_raw(pid.as_raw_pid());
                if pid != self.pid {
                    self.other
                        .on_change(pid, ExitStatus::from_raw(status.as_raw()));
                    continue;
                }
                match status.stopping_signal() {
                    Some(signal) => self.on_suspended(Signal::try_from(signal)?),
                    None => {
                        self.on_exit();
                        return Ok(ExitStatus::from_raw(status.as_raw()));
                    }
                }
            }
            self.state_changes.recv().await;
        }
    }

    /// Gives the command the terminal if it needs it. Otherwise suspends this process too, because
    /// the shell watches only this one.
    fn on_suspended(&self, signal: Signal) {
        let Some(terminal) = self.terminal() else {
            return;
        };
        let needs_terminal = matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU);
        let whole_job = Pid::from_raw(0);
        if needs_terminal && hand_over(&terminal, getpgrp(), self.pid) {
            let _ = killpg(self.pid, Signal::SIGCONT);
        } else if needs_terminal {
            // The job is in the background. The SIGCONT of `fg` is passed on like any signal.
            signals::take_default_action(whole_job, signal);
        } else {
            let target = if hand_over(&terminal, self.pid, getpgrp()) {
                whole_job
            } else if signal == Signal::SIGTSTP {
                Pid::this()
            } else {
                // The sender of SIGSTOP will send SIGCONT only to the command.
                return;
            };
            signals::take_default_action(target, Signal::SIGTSTP);
            // Without a shell that has job control, the kernel discards SIGTSTP.
            let _ = killpg(self.pid, Signal::SIGCONT);
        }
    }

    fn on_exit(&self) {
        if let Some(terminal) = self.terminal() {
            hand_over(&terminal, self.pid, getpgrp());
        }
    }

    /// The controlling terminal, if job control is up to this process.
    fn terminal(&self) -> Option<File> {
        self.has_own_group.then(|| File::open("/dev/tty").ok())?
    }
}

impl Reloadable for Child {
    fn handles(&self, signal: Signal) -> bool {
        let survives = |it| signals::is_caught(it, signal) || signals::is_ignored(it, signal);
        let programs = wrapper::reloadable(self.pid, signal);
        programs.into_iter().any(survives)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        let mut targets = wrapper::reloadable(self.pid, signal);
        targets.retain(|it| signals::is_caught(*it, signal));
        if targets.is_empty() {
            // A program that calls `sigwait` has no handler.
            targets = wrapper::programs(self.pid, signal);
        }
        if targets.is_empty() {
            targets.push(self.pid);
        }
        let (targets, _readers) = Pipes::scan().split(&targets);
        // A helper of the script may have exited meanwhile.
        let results = targets.into_iter().map(|it| kill(it, signal));
        Ok(results.reduce(Result::or).unwrap_or(Ok(()))?)
    }
}

/// Makes the group `to` the terminal's foreground group, if `from` is.
fn hand_over(terminal: &File, from: Pid, to: Pid) -> bool {
    tcgetpgrp(terminal).is_ok_and(|group| group.as_raw_pid() == from.as_raw())
        && rustix::process::Pid::from_raw(to.as_raw())
            .is_some_and(|to| tcsetpgrp(terminal, to).is_ok())
}
