//! The wakers of a worker's in-flight requests.
//!
//! A config change can move a request's deadlines. They are evaluated on every poll, so waking the
//! request is enough.

use std::cell::{Cell, RefCell};
use std::task::Waker;

use slab::Slab;

/// One worker's in-flight requests.
#[derive(Debug, Default)]
pub(crate) struct InFlightRequests {
    wakers: RefCell<Slab<Waker>>,
    /// The number of calls to [`Self::wake_all`].
    generation: Cell<u32>,
}

/// One request's entry. It takes a slot in the slab only when the request first waits.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    requests: &'a InFlightRequests,
    key: Option<usize>,
    seen_generation: u32,
}

impl InFlightRequests {
    /// Adds a request.
    pub(crate) fn enter(&self) -> Entry<'_> {
        Entry {
            requests: self,
            key: None,
            seen_generation: self.generation.get(),
        }
    }

    /// Wakes all requests, so that they re-evaluate their deadlines.
    pub(crate) fn wake_all(&self) {
        self.generation.set(self.generation.get().wrapping_add(1));
        for (_, waker) in &*self.wakers.borrow() {
            waker.wake_by_ref();
        }
    }
}

impl Entry<'_> {
    /// Whether [`InFlightRequests::wake_all`] has run since the last call.
    pub(crate) fn was_woken(&mut self) -> bool {
        let generation = self.requests.generation.get();
        std::mem::replace(&mut self.seen_generation, generation) != generation
    }

    /// Registers the request's waker.
    #[inline(always)]
    pub(crate) fn register(&mut self, waker: &Waker) {
        let mut requests = self.requests.wakers.borrow_mut();
        match self.key {
            Some(key) => requests[key].clone_from(waker),
            None => self.key = Some(requests.insert(waker.clone())),
        }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.requests.wakers.borrow_mut().remove(key);
        }
    }
}
