//! Counts connections that use a protocol that their port does not accept.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prometheus_client::metrics::counter::Counter;

/// One connection's handle to the port's counter. TLS, the preamble and HTTP/2 can each detect a
/// mismatch; the connection is counted only once.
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

    /// Counts this connection, unless it was counted before.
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
