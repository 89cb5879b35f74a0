//! Divides the link among the services whose calls a node relays.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use rpc::Session;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Leaves the rest of a connection's window to the node's own streams.
const CALLS_MAX: usize = 16_000;
const _: () = assert!(CALLS_MAX + 256 < Session::STALLED_CALLS_MAX);
/// A service may have this many calls for each that is left to the others.
const SHARE: usize = 3;
/// The unread responses of one service. Their windows add up to 64 MiB.
const UNREAD_MAX: usize = 512;

/// Counts a call until it is dropped.
#[derive(Debug)]
pub struct RelayedCall {
    _permit: OwnedSemaphorePermit,
    service: Arc<Service>,
}

impl RelayedCall {
    /// The memory that one of [`Self::unread_permits`] stands for: the window of a stream.
    pub const PERMIT_BYTES: usize = 128 << 10;

    /// The permits for the responses that the call's service does not read.
    pub fn unread_permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.service.unread)
    }
}

/// Each open call holds one reference.
#[derive(Debug)]
struct Service {
    unread: Arc<Semaphore>,
}

#[derive(Debug)]
pub(crate) struct RelayedCalls {
    permits: Arc<Semaphore>,
    services: HashMap<String, Weak<Service>>,
}

impl RelayedCalls {
    pub(crate) fn new() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(CALLS_MAX)),
            services: HashMap::new(),
        }
    }

    pub(crate) fn admit(&mut self, name: &str) -> Option<RelayedCall> {
        let known = self.services.get(name).and_then(Weak::upgrade);
        let service = known.unwrap_or_else(|| {
            self.services.retain(|_, it| it.strong_count() > 0);
            let unread = Arc::new(Semaphore::new(UNREAD_MAX));
            let service = Arc::new(Service { unread });
            self.services
                .insert(name.to_owned(), Arc::downgrade(&service));
            service
        });
        if Arc::strong_count(&service) > SHARE * self.permits.available_permits() {
            return None;
        }
        let _permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        Some(RelayedCall { _permit, service })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_leaves_calls_to_the_others() {
        let mut calls = RelayedCalls::new();
        let mut take_all = |name: &str| Vec::from_iter(std::iter::from_fn(|| calls.admit(name)));
        let taken = [take_all("a"), take_all("b")];
        assert_eq!(taken.map(|it| it.len()), [12_000, 3000]);
        assert_eq!(take_all("b").len(), 12_000);
    }
}
