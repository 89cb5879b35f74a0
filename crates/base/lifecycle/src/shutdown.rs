//! Shutdown notification and signal handling.
//!
//! Shutdown is cooperative: each component enforces its own drain deadline.

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

/// Notifies every paired [`Shutdown`], when requested or when dropped.
#[derive(Debug)]
pub struct ShutdownTrigger {
    requested: watch::Sender<bool>,
}

/// A cheap handle for observing a shutdown request.
#[derive(Debug, Clone)]
pub struct Shutdown {
    requested: watch::Receiver<bool>,
}

impl ShutdownTrigger {
    /// Creates a trigger and its first handle.
    pub fn new() -> (Self, Shutdown) {
        let (tx, rx) = watch::channel(false);
        (Self { requested: tx }, Shutdown { requested: rx })
    }

    /// Creates another handle.
    pub fn handle(&self) -> Shutdown {
        Shutdown {
            requested: self.requested.subscribe(),
        }
    }

    /// Requests shutdown. Idempotent.
    pub fn request(&self) {
        self.requested.send_replace(true);
    }
}

impl Shutdown {
    /// Whether shutdown has been requested.
    pub fn is_requested(&self) -> bool {
        *self.requested.borrow()
    }

    /// Waits until shutdown has been requested.
    pub async fn requested(&mut self) {
        // An error means that the trigger was dropped, which counts as a request.
        let _ = self.requested.wait_for(|requested| *requested).await;
    }
}

/// Listens for SIGTERM, SIGINT and SIGQUIT. Signals are buffered between calls to `recv`.
#[derive(Debug)]
pub struct TerminateSignals {
    term: Signal,
    int: Signal,
    quit: Signal,
}

impl TerminateSignals {
    /// Starts listening. Call it on a runtime.
    ///
    /// # Errors
    /// When the process cannot install signal handlers.
    pub fn listen() -> std::io::Result<Self> {
        Ok(Self {
            term: signal(SignalKind::terminate())?,
            int: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
        })
    }

    /// Waits for the next signal and returns its name.
    pub async fn recv(&mut self) -> &'static str {
        tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.int.recv() => "SIGINT",
            _ = self.quit.recv() => "SIGQUIT",
        }
    }
}

/// Waits for SIGTERM, SIGINT or SIGQUIT and returns its name.
///
/// # Errors
/// When the process cannot install signal handlers.
pub async fn terminate_signal() -> std::io::Result<&'static str> {
    Ok(TerminateSignals::listen()?.recv().await)
}

/// From now on, the signals that make other daemons reload or reopen their logs do not end the
/// process. SIGUSR2 is logged as ignored; the caller may listen for SIGHUP and SIGUSR1. Call it on
/// a runtime.
///
/// # Errors
/// When the process cannot install signal handlers.
pub fn ignore_reload_signals() -> std::io::Result<()> {
    // Tokio's handler stays installed when its listener is dropped.
    drop(signal(SignalKind::hangup())?);
    drop(signal(SignalKind::user_defined1())?);
    let mut signals = signal(SignalKind::user_defined2())?;
    tokio::spawn(async move {
        while signals.recv().await.is_some() {
            tracing::info!(
                signal = "SIGUSR2",
                "signal ignored: config and certificates reload automatically"
            );
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_reaches_existing_and_new_handles() {
        let (trigger, shutdown) = ShutdownTrigger::new();
        let mut early = shutdown.clone();
        let waiting = tokio::spawn(async move { early.requested().await });
        assert!(!shutdown.is_requested());
        trigger.request();
        waiting.await.unwrap();
        shutdown.clone().requested().await;
        trigger.handle().requested().await;
        assert!(shutdown.is_requested());
    }

    #[tokio::test]
    async fn dropping_the_trigger_requests_shutdown() {
        let (trigger, mut shutdown) = ShutdownTrigger::new();
        drop(trigger);
        shutdown.requested().await;
    }

    #[tokio::test]
    async fn a_signal_between_two_waits_is_kept() {
        let mut signals = TerminateSignals::listen().unwrap();
        for _ in 0..2 {
            // Once another listener has seen the signal, it has been delivered.
            let mut witness = TerminateSignals::listen().unwrap();
            let process = rustix::process::getpid();
            rustix::process::kill_process(process, rustix::process::Signal::TERM).unwrap();
            witness.recv().await;
            assert_eq!(signals.recv().await, "SIGTERM");
        }
    }
}
