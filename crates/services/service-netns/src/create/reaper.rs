//! Ends every process of the namespace when the holder has gone, even by SIGKILL.
//!
//! A PID namespace would do that too, but the numbers in the command's pid files would then name
//! other processes for `nginx -s reload`, `pg_ctl` and logrotate.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::helper;
use crate::namespace::Namespace;

/// It does not contain `skein`, so that it survives `pkill -9 skein`.
pub(super) const PROGRAM_NAME: &str = "netns-reaper";

/// The time between SIGTERM and SIGKILL. A holder that was not killed has stopped its command itself.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// A process that waits for a disk can outlast SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const SCAN_INTERVAL: Duration = Duration::from_millis(20);

/// The connection to a helper process in the namespace, which acts when it is closed.
#[derive(Debug)]
pub struct Reaper(UnixStream);

impl Reaper {
    /// Starts the helper with the command's user and capabilities.
    pub fn start(namespace: &Namespace) -> io::Result<Self> {
        let network = namespace.run(|| network_of("thread-self"))??;
        let has_own_pids = fs::read_link("/proc/self")? == Path::new(&Pid::this().to_string());
        if !has_own_pids || network == network_of("self")? {
            return Err(io::Error::other(
                "/proc does not identify the command's processes; mount it for this PID namespace",
            ));
        }
        let stream =
            namespace.run(move || helper::spawn(PROGRAM_NAME, &[network.to_string()]))??;
        stream.set_nonblocking(true)?;
        UnixStream::from_std(stream).map(Self)
    }

    /// Ends the processes that are left, and waits for that.
    pub async fn finish(mut self) {
        // These fail only if the helper has exited.
        let _ = self.0.shutdown().await;
        let _ = self.0.read_u8().await;
    }
}

/// The helper's main function. While it is in the namespace, no other can get the number `network`.
pub(super) fn run(network: u64) -> io::Result<()> {
    helper::set_name(PROGRAM_NAME)?;
    io::read_to_string(io::stdin())?;
    let started = Instant::now();
    let mut signal = Some(Signal::SIGTERM);
    while signal_all(network, signal)? > 0 {
        if signal == Some(Signal::SIGKILL) && started.elapsed() > GRACE_PERIOD + KILL_TIMEOUT {
            break;
        }
        thread::sleep(SCAN_INTERVAL);
        signal = (started.elapsed() >= GRACE_PERIOD).then_some(Signal::SIGKILL);
    }
    Ok(())
}

/// Signals the other processes of a network namespace, and counts them.
fn signal_all(network: u64, signal: Option<Signal>) -> io::Result<usize> {
    let signalled = fs::read_dir("/proc")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .map(Pid::from_raw)
        .filter(|pid| *pid != Pid::this() && network_of(pid).is_ok_and(|it| it == network))
        .filter(|pid| kill(*pid, signal).is_ok());
    Ok(signalled.count())
}

/// A number that identifies a process's network namespace. Unlike `ns/net`, this file needs no
/// permission to trace the process.
fn network_of(process: impl Display) -> io::Result<u64> {
    Ok(fs::metadata(format!("/proc/{process}/net/dev"))?.ino())
}
