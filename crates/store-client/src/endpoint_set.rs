//! A client's endpoints in their order, and which of them is preferred.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::endpoint::Endpoint;

/// A non-empty list of endpoints. Clones share the list, the connections and the preference.
#[derive(Debug, Clone)]
pub(crate) struct EndpointSet(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    known: Known,
    /// The indexes of those that are in use.
    active: Mutex<Arc<[usize]>>,
    /// The index of the endpoint that responded last. Calls start there.
    preferred: AtomicUsize,
}

/// Every endpoint that the client has had. None is dropped, because callers borrow their addresses.
#[derive(Debug)]
struct Known {
    endpoints: Vec<Endpoint>,
    later: OnceLock<Box<Self>>,
}

impl Known {
    fn new(endpoints: Vec<Endpoint>) -> Self {
        Self {
            endpoints,
            later: OnceLock::new(),
        }
    }

    fn chain(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |known| known.later.get().map(Box::as_ref))
    }

    fn iter(&self) -> impl Iterator<Item = &Endpoint> {
        self.chain().flat_map(|known| &known.endpoints)
    }
}

impl EndpointSet {
    /// Returns `None` if there are no endpoints.
    pub(crate) fn new(endpoints: Vec<Endpoint>) -> Option<Self> {
        (!endpoints.is_empty()).then(|| {
            Self(Arc::new(Inner {
                active: Mutex::new((0..endpoints.len()).collect()),
                known: Known::new(endpoints),
                preferred: AtomicUsize::new(0),
            }))
        })
    }

    /// Uses the endpoints at `addresses` from now on, unless there are none. `create` makes the new ones.
    pub(crate) fn replace<'a>(
        &self,
        addresses: impl Iterator<Item = &'a str>,
        create: impl Fn(&str) -> Option<Endpoint>,
    ) {
        let (known, mut active) = (&self.0.known, self.0.active.lock());
        let index_of = |address| {
            known
                .iter()
                .position(|it| it.address == address)
                .or_else(|| {
                    known
                        .chain()
                        .last()?
                        .later
                        .set(Box::new(Known::new(vec![create(address)?])))
                        .ok()?;
                    Some(known.iter().count() - 1)
                })
        };
        let mut indexes: Vec<_> = addresses.filter_map(index_of).collect();
        indexes.sort_unstable();
        indexes.dedup();
        if !indexes.is_empty() {
            *active = indexes.into();
        }
    }

    /// An index stays valid after its endpoint has been replaced.
    pub(crate) fn get(&self, index: usize) -> &Endpoint {
        self.0
            .known
            .iter()
            .nth(index)
            .expect("no endpoint is dropped")
    }

    pub(crate) fn preferred(&self) -> &Endpoint {
        self.get(self.order().next().unwrap_or(0))
    }

    pub(crate) fn prefer(&self, index: usize) {
        self.0.preferred.store(index, Ordering::Relaxed);
    }

    /// Prefers the endpoint after `index`, wrapping around.
    pub(crate) fn prefer_next(&self, index: usize) {
        self.prefer(index + 1);
    }

    /// The indexes of the endpoints that are in use, starting with the preferred one.
    pub(crate) fn order(&self) -> impl Iterator<Item = usize> + use<> {
        let (active, preferred) = (
            self.0.active.lock().clone(),
            self.0.preferred.load(Ordering::Relaxed),
        );
        let first = active.partition_point(|index| *index < preferred);
        (0..active.len()).map(move |step| active[(first + step) % active.len()])
    }
}
