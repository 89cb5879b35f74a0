//! Receives the signals that `skein run` and `skein lock` pass on.
//!
//! They are blocked and read from a `signalfd`. Unlike a handler, this shows who sent a signal, and
//! lets the command inherit the signals that `nohup` or a shell has set to be ignored.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill, raise};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use tokio::net::unix::pipe;

/// `timeout` delivers one signal twice, to the process and to its group. A repetition within this
/// time is not a request to skip the drain.
pub(super) const DUPLICATE_WINDOW: Duration = Duration::from_millis(200);

const FORWARDED: [Signal; 8] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGWINCH,
];

/// Forwarded only to a command in a process group of its own.
const JOB_CONTROL: [Signal; 4] = [
    Signal::SIGTSTP,
    Signal::SIGTTIN,
    Signal::SIGTTOU,
    Signal::SIGCONT,
];

/// A signal that this process received.
#[derive(Debug, Clone, Copy)]
pub(super) struct Received {
    pub(super) signal: Signal,
    /// The terminal sent it, to every process in this process group.
    pub(super) is_from_terminal: bool,
}

/// The source of signals.
pub(crate) struct Signals {
    descriptor: SignalFd,
    /// A copy of the descriptor, as the only type with which tokio polls one without `unsafe`.
    readiness: pipe::Receiver,
}

impl Signals {
    /// Starts to receive signals. Any other thread must have been started in [`blocked`], or after
    /// [`block`].
    pub(crate) fn intercept(with_job_control: bool) -> io::Result<Self> {
        let job_control = JOB_CONTROL.into_iter().filter(|_| with_job_control);
        let set: SigSet = FORWARDED.into_iter().chain(job_control).collect();
        set.thread_block()?;
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        let descriptor = SignalFd::with_flags(&set, flags)?;
        let copy = descriptor.as_fd().try_clone_to_owned()?;
        Ok(Self {
            descriptor,
            readiness: pipe::Receiver::from_owned_fd_unchecked(copy)?,
        })
    }

    /// Waits for the next signal. It is cancel safe.
    pub(super) async fn next(&self) -> io::Result<Received> {
        // Readiness changes only when the task yields, which a whole restart may never do.
        let mut result = self.read();
        while matches!(&result, Err(error) if error.kind() == io::ErrorKind::WouldBlock) {
            self.readiness.readable().await?;
            result = self.readiness.try_io(|| self.read());
        }
        result
    }

    /// Waits for a signal that would have ended this process. It is cancel safe.
    pub(crate) async fn next_fatal(&self) -> io::Result<Signal> {
        loop {
            let signal = self.next().await?.signal;
            let is_harmless = signal == Signal::SIGWINCH || JOB_CONTROL.contains(&signal);
            if !is_harmless && !is_ignored(Pid::this(), signal) {
                return Ok(signal);
            }
        }
    }

    fn read(&self) -> io::Result<Received> {
        let info = self.descriptor.read_signal()?;
        let info = info.ok_or(io::ErrorKind::WouldBlock)?;
        Ok(Received {
            signal: Signal::try_from(info.ssi_signo.cast_signed())?,
            is_from_terminal: info.ssi_code == nix::libc::SI_KERNEL,
        })
    }
}

/// Whether the process `pid` ignores `signal`.
pub(super) fn is_ignored(pid: Pid, signal: Signal) -> bool {
    is_in_mask(pid, "SigIgn:", signal)
}

/// Whether the process `pid` has a handler for `signal`.
pub(super) fn is_caught(pid: Pid, signal: Signal) -> bool {
    is_in_mask(pid, "SigCgt:", signal)
}

fn is_in_mask(pid: Pid, field: &str, signal: Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix(field));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & (1 << (signal as i32 - 1)) != 0)
}

/// Keeps signals pending until [`Signals::intercept`], except those of job control.
pub(crate) fn block() {
    // This fails only for an invalid argument.
    let _ = SigSet::from_iter(FORWARDED).thread_block();
}

/// Runs `start` so that the threads and processes that it starts receive none of these signals.
pub(super) fn blocked<T>(start: impl FnOnce() -> T) -> T {
    let set: SigSet = FORWARDED.into_iter().chain(JOB_CONTROL).collect();
    let previous = set.thread_swap_mask(SigmaskHow::SIG_BLOCK);
    let result = start();
    // Both fail only for an invalid argument.
    let _ = previous.and_then(|mask| mask.thread_set_mask());
    result
}

/// Unblocks the intercepted signals, in the child.
pub(super) fn restore() {
    let set: SigSet = FORWARDED.into_iter().chain(JOB_CONTROL).collect();
    // This fails only for an invalid argument.
    let _ = set.thread_unblock();
}

/// Sends `signal` to `target`, which includes this process, and takes its default action.
pub(super) fn take_default_action(target: Pid, signal: Signal) {
    let set = SigSet::from(signal);
    let _ = kill(target, signal);
    let _ = set.thread_unblock();
    let _ = set.thread_block();
}

/// Ends this process with the signal that ended the command. Returns if that would dump core, or
/// if the signal is ignored.
pub(super) fn die_of(signal: i32) {
    use Signal::{SIGALRM, SIGHUP, SIGINT, SIGKILL, SIGTERM, SIGUSR1, SIGUSR2};
    if let Ok(signal @ (SIGALRM | SIGHUP | SIGINT | SIGKILL | SIGTERM | SIGUSR1 | SIGUSR2)) =
        Signal::try_from(signal)
    {
        let _ = SigSet::from(signal).thread_unblock();
        let _ = raise(signal);
    }
}

/// Waits for a new SIGTERM or SIGINT after the command has ended.
pub(super) async fn interrupted(signals: &Signals) {
    let started = Instant::now();
    while let Ok(received) = signals.next().await {
        let is_stop = matches!(received.signal, Signal::SIGTERM | Signal::SIGINT);
        if is_stop && started.elapsed() >= DUPLICATE_WINDOW {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pending_signal_comes_before_work_that_is_ready() {
        let signals = Signals::intercept(false).unwrap();
        raise(Signal::SIGTERM).unwrap();
        tokio::select! {
            biased;
            received = signals.next() => assert_eq!(received.unwrap().signal, Signal::SIGTERM),
            () = async {} => panic!("the signal was overtaken"),
        }
    }
}
