//! Connections that speak something else than their port.
//!
//! Owns that each is counted once, whoever finds out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prometheus_client::metrics::counter::Counter;

/// The count, as one connection sees it. A clone is of the same connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Strangers {
    counter: Counter,
    told: Arc<AtomicBool>,
}

impl Strangers {
    pub(crate) fn new(counter: &Counter) -> Self {
        Self {
            counter: counter.clone(),
            told: Arc::default(),
        }
    }

    /// This connection is one.
    pub(crate) fn tell(&self) {
        if !self.told.swap(true, Ordering::Relaxed) {
            self.counter.inc();
        }
    }

    #[cfg(test)]
    pub(crate) fn count(&self) -> u64 {
        self.counter.get()
    }
}
