//! The node's progress towards shutdown.

use tokio::sync::watch;

/// The phases, in order. `LameDuck` is skipped unless `--drain-delay` is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Running,
    /// `/ready` fails so that load balancers move away, but everything else still works.
    LameDuck,
    /// Listeners are draining. Config and registered endpoints are no longer updated.
    Stopping,
}

/// A read-only view of the current [`Phase`].
#[derive(Debug, Clone)]
pub struct PhaseHandle(watch::Receiver<Phase>);

impl PhaseHandle {
    pub fn new(phase: &watch::Sender<Phase>) -> Self {
        Self(phase.subscribe())
    }

    pub fn get(&self) -> Phase {
        *self.0.borrow()
    }

    /// Returns immediately unless the node is stopping, in which case it never returns.
    pub async fn park_if_stopping(&self) {
        if self.get() == Phase::Stopping {
            std::future::pending().await
        }
    }
}
