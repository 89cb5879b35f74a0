//! Connections that speak something else than their port.
//!
//! Owns that each is counted once, whoever finds out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prometheus_client::metrics::counter::Counter;

/// The count, as one connection sees it. A clone is of the same connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct MismatchCounter {
    counter: Counter,
    is_counted: Arc<AtomicBool>,
}

impl MismatchCounter {
    pub(crate) fn new(counter: &Counter) -> Self {
        Self {
            counter: counter.clone(),
            is_counted: Arc::default(),
        }
    }

    /// This connection is one.
    pub(crate) fn record(&self) {
        if !self.is_counted.swap(true, Ordering::Relaxed) {
            self.counter.inc();
        }
    }

    #[cfg(test)]
    pub(crate) fn count(&self) -> u64 {
        self.counter.get()
    }
}
