//! The main loop of `skein run`, from the start of the command to its end.

use std::io;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tokio::sync::Notify;

use super::child::Child;
use super::signals::{Received, Signals};
use crate::output::Output;

/// `timeout` delivers one signal twice, to the process and to its group. A repetition within this
/// time is not a request to skip the drain.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(200);

/// Passes signals on to the command.
pub(super) struct Supervisor {
    pub(super) child: Child,
    pub(super) signals: Signals,
    pub(super) output: Output<'static>,
}

/// The request to drain the instance, and its completion. Each happens once.
#[derive(Default)]
pub(super) struct Drain {
    pub(super) requested: Notify,
    pub(super) finished: Notify,
}

/// Why [`Supervisor::next_stop`] returned.
enum Stop {
    Exited(ExitStatus),
    /// SIGTERM or SIGINT, which has not been passed on yet.
    Requested(Received),
}

impl Supervisor {
    /// Passes every signal on until the command ends.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            match self.next_stop().await? {
                Stop::Exited(status) => return Ok(status),
                Stop::Requested(received) => self.child.forward(received),
            }
        }
    }

    /// Like [`Self::wait`], but holds the first SIGTERM or SIGINT back until the instance has
    /// drained.
    pub(super) async fn wait_with_drain(
        &mut self,
        drain: &Drain,
        timeout: Duration,
    ) -> io::Result<ExitStatus> {
        let held_back = match self.next_stop().await? {
            Stop::Exited(status) => return Ok(status),
            Stop::Requested(received) => received,
        };
        lifecycle::supervisor::stopping();
        self.output
            .note("skein: draining; repeat the signal to stop at once");
        let started = Instant::now();
        drain.requested.notify_one();
        loop {
            let remaining = timeout.saturating_sub(started.elapsed());
            tokio::select! {
                drained = tokio::time::timeout(remaining, drain.finished.notified()) => {
                    if drained.is_err() {
                        self.output.note("skein: the drain timed out; stopping the command");
                    }
                    break;
                }
                stop = self.next_stop() => match stop? {
                    Stop::Exited(status) => return Ok(status),
                    Stop::Requested(_) if started.elapsed() < DUPLICATE_WINDOW => {}
                    Stop::Requested(_) => break,
                },
            }
        }
        self.child.forward(held_back);
        self.wait().await
    }

    /// Waits for a new SIGTERM or SIGINT after the command has ended.
    pub(super) async fn interrupted(&self) {
        let started = Instant::now();
        while let Ok(received) = self.signals.next().await {
            let is_stop = matches!(received.signal, Signal::SIGTERM | Signal::SIGINT);
            if is_stop && started.elapsed() >= DUPLICATE_WINDOW {
                return;
            }
        }
    }

    /// Passes other signals on until the command ends or is asked to. It is cancel safe.
    async fn next_stop(&mut self) -> io::Result<Stop> {
        loop {
            let received = tokio::select! {
                status = self.child.wait() => return status.map(Stop::Exited),
                received = self.signals.next() => received?,
            };
            match received.signal {
                // A drain would leave the command running without calls.
                Signal::SIGINT if self.child.ignores(Signal::SIGINT) => {
                    self.child.forward(received)
                }
                Signal::SIGTERM | Signal::SIGINT => return Ok(Stop::Requested(received)),
                _ => self.child.forward(received),
            }
        }
    }
}
