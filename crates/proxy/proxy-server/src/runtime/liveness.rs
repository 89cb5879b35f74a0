//! Signs of life from the workers, which can be read even if a worker is stuck.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

/// A worker whose last heartbeat is older than this is reported as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(3);

thread_local! {
    /// Set on worker threads, for the panic hook.
    static CURRENT: OnceCell<Arc<Heartbeat>> = const { OnceCell::new() };
}

/// What one worker publishes about itself.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    started: Instant,
    /// The time of the last heartbeat, since `started`.
    last_ms: AtomicU64,
    panics: AtomicU64,
    is_draining: AtomicBool,
    has_crashed: AtomicBool,
}

impl Heartbeat {
    fn new() -> Self {
        Self {
            started: Instant::now(),
            last_ms: AtomicU64::new(0),
            panics: AtomicU64::new(0),
            is_draining: AtomicBool::new(false),
            has_crashed: AtomicBool::new(false),
        }
    }

    /// Counts the panics of the calling thread. Tokio catches those of tasks, so only a panic hook
    /// sees them all.
    pub(crate) fn count_panics(self: &Arc<Self>) {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let report = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                report(panic);
                // This fails only while the thread exits.
                let _ = CURRENT.try_with(|current| {
                    if let Some(heartbeat) = current.get() {
                        heartbeat.panics.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }));
        });
        CURRENT.with(|current| drop(current.set(Arc::clone(self))));
    }

    pub(crate) fn beat(&self) {
        self.last_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    pub(crate) fn set_draining(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
    }

    pub(crate) fn set_crashed(&self) {
        self.has_crashed.store(true, Ordering::Release);
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn state(&self) -> WorkerState {
        if self.is_draining.load(Ordering::Relaxed) {
            return WorkerState::Draining;
        }
        if self.has_crashed.load(Ordering::Acquire) {
            return WorkerState::Crashed;
        }
        let last_ms = self.last_ms.load(Ordering::Relaxed);
        match Duration::from_millis(self.now_ms().saturating_sub(last_ms)) > STALLED_AFTER {
            true => WorkerState::Stalled,
            false => WorkerState::Running,
        }
    }
}

/// Whether a worker is serving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerState {
    /// Its main loop is running.
    Running,
    /// Its main loop has not run for three seconds. This is also the case right after the whole
    /// process was suspended.
    Stalled,
    /// Its main loop panicked, and its listeners are closed.
    Crashed,
    /// It was asked to stop.
    Draining,
}

/// The heartbeats of all workers. Clones share them.
#[derive(Debug, Clone)]
pub struct WorkerLiveness(Arc<[Arc<Heartbeat>]>);

impl WorkerLiveness {
    pub(crate) fn new(workers: usize) -> Self {
        Self((0..workers).map(|_| Arc::new(Heartbeat::new())).collect())
    }

    pub(crate) fn heartbeat(&self, worker: usize) -> Arc<Heartbeat> {
        Arc::clone(&self.0[worker])
    }

    /// The state of each worker.
    pub fn states(&self) -> impl Iterator<Item = WorkerState> + '_ {
        self.0.iter().map(|heartbeat| heartbeat.state())
    }

    /// The number of workers that have stalled or crashed.
    pub fn stalled(&self) -> usize {
        let is_stuck = |it: &WorkerState| matches!(it, WorkerState::Stalled | WorkerState::Crashed);
        self.states().filter(is_stuck).count()
    }

    /// The number of panics on worker threads. Most end only one connection.
    pub fn panics(&self) -> u64 {
        let counts = self.0.iter().map(|it| it.panics.load(Ordering::Relaxed));
        counts.sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_the_panics_of_worker_threads_only() {
        let liveness = WorkerLiveness::new(2);
        let heartbeat = liveness.heartbeat(1);
        let worker = std::thread::spawn(move || {
            heartbeat.count_panics();
            panic!("on purpose");
        });
        assert!(worker.join().is_err());
        assert!(std::thread::spawn(|| panic!("on purpose")).join().is_err());
        assert_eq!(liveness.panics(), 1);
    }

    #[test]
    fn a_silent_worker_is_stalled_unless_it_drains() {
        let heartbeat = Heartbeat {
            started: Instant::now() - 2 * STALLED_AFTER,
            ..Heartbeat::new()
        };
        assert_eq!(heartbeat.state(), WorkerState::Stalled);
        heartbeat.beat();
        assert_eq!(heartbeat.state(), WorkerState::Running);
        heartbeat.set_crashed();
        assert_eq!(heartbeat.state(), WorkerState::Crashed);
        heartbeat.set_draining();
        assert_eq!(heartbeat.state(), WorkerState::Draining);
    }
}
