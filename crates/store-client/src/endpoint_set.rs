//! A client's endpoints in their given order, and which of them is preferred.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::endpoint::Endpoint;

/// A non-empty list of endpoints. Clones share the connections and the preference.
#[derive(Debug, Clone)]
pub(crate) struct EndpointSet {
    endpoints: Arc<[Endpoint]>,
    /// The index of the endpoint that responded last. Calls start there.
    preferred: Arc<AtomicUsize>,
}

impl EndpointSet {
    /// Returns `None` if there are no endpoints.
    pub(crate) fn new(endpoints: Arc<[Endpoint]>) -> Option<Self> {
        (!endpoints.is_empty()).then(|| Self {
            endpoints,
            preferred: Arc::default(),
        })
    }

    pub(crate) fn get(&self, index: usize) -> &Endpoint {
        &self.endpoints[index]
    }

    pub(crate) fn preferred(&self) -> &Endpoint {
        self.get(self.preferred.load(Ordering::Relaxed))
    }

    pub(crate) fn prefer(&self, index: usize) {
        self.preferred.store(index, Ordering::Relaxed);
    }

    /// Prefers the endpoint after `index`, wrapping around.
    pub(crate) fn prefer_next(&self, index: usize) {
        self.prefer((index + 1) % self.endpoints.len());
    }

    /// The indexes of all endpoints, starting with the preferred one.
    pub(crate) fn order(&self) -> impl Iterator<Item = usize> + use<> {
        let (first, count) = (self.preferred.load(Ordering::Relaxed), self.endpoints.len());
        (0..count).map(move |step| (first + step) % count)
    }
}
