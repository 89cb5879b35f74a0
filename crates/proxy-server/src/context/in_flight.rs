//! Requests under way: whom to wake when the config changed, and with it perhaps the time that is left to them.
//!
//! Owns nothing but their wakers, without a lock. Limits are asked whenever a request is polled, so to wake it
//! is all that it takes.

use std::cell::{Cell, RefCell};
use std::task::Waker;

use slab::Slab;

/// Those of one worker.
#[derive(Debug, Default)]
pub(crate) struct InFlightRequests {
    wakers: RefCell<Slab<Waker>>,
    /// How often all were woken.
    generation: Cell<u32>,
}

/// The place of one, from the first time that it waits on.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    all: &'a InFlightRequests,
    key: Option<usize>,
    seen_generation: u32,
}

impl InFlightRequests {
    /// One that began.
    pub(crate) fn enter(&self) -> Entry<'_> {
        Entry {
            all: self,
            key: None,
            seen_generation: self.generation.get(),
        }
    }

    /// Lets all look at their limits.
    pub(crate) fn wake_all(&self) {
        self.generation.set(self.generation.get().wrapping_add(1));
        for (_, waker) in &*self.wakers.borrow() {
            waker.wake_by_ref();
        }
    }
}

impl Entry<'_> {
    /// Whether all were woken since this was asked last.
    pub(crate) fn was_woken(&mut self) -> bool {
        let generation = self.all.generation.get();
        std::mem::replace(&mut self.seen_generation, generation) != generation
    }

    /// It waits, and is to be woken by this.
    pub(crate) fn register(&mut self, waker: &Waker) {
        let mut all = self.all.wakers.borrow_mut();
        match self.key {
            Some(key) => all[key].clone_from(waker),
            None => self.key = Some(all.insert(waker.clone())),
        }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        if let Some(place) = self.key {
            self.all.wakers.borrow_mut().remove(place);
        }
    }
}
