//! Clients' connections that wait for their next request: whom to wake when it does not come.
//!
//! Owns their order, those without a request for longest first. Takes a few bytes for each, where timers and
//! notifications of its own would be half of what an idle connection needs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use tokio::time::Instant;

/// Who rests at one listener of one worker.
#[derive(Debug, Default)]
pub(crate) struct ParkedConnections {
    /// By when the last request ended, and a number that nobody else has.
    wakers: RefCell<BTreeMap<Key, Waker>>,
    next_id: Cell<u64>,
}

type Key = (Instant, u64);

/// The place of one that rests.
#[derive(Debug)]
pub(crate) struct ParkingTicket<'a> {
    parked: &'a ParkedConnections,
    key: Key,
}

impl ParkedConnections {
    /// A place for one that has had no request since then.
    pub(crate) fn park(&self, since: Instant) -> ParkingTicket<'_> {
        let key = (since, self.next_id.get());
        self.next_id.set(key.1 + 1);
        self.wakers.borrow_mut().insert(key, Waker::noop().clone());
        ParkingTicket { parked: self, key }
    }

    /// Since when the one has rested that has for longest.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.wakers.borrow().first_key_value().map(|(key, _)| key.0)
    }

    /// Calls the one that has rested longest.
    pub(crate) fn evict_oldest(&self) {
        let first = self.wakers.borrow_mut().pop_first();
        if let Some((_, waker)) = first {
            waker.wake();
        }
    }

    /// Calls all who have rested since then or for longer.
    pub(crate) fn evict_until(&self, cutoff: Instant) {
        while self.oldest().is_some_and(|since| since <= cutoff) {
            self.evict_oldest();
        }
    }

    /// Calls everybody.
    pub(crate) fn evict_all(&self) {
        let all = self.wakers.take();
        all.into_values().for_each(Waker::wake);
    }
}

impl ParkingTicket<'_> {
    /// Ready once it was called.
    pub(crate) fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        match self.parked.wakers.borrow_mut().get_mut(&self.key) {
            Some(waker) => {
                waker.clone_from(cx.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        }
    }
}

impl Drop for ParkingTicket<'_> {
    fn drop(&mut self) {
        self.parked.wakers.borrow_mut().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_longest_goes_first_and_nobody_takes_anothers_place() {
        let (resting, now) = (ParkedConnections::default(), Instant::now());
        let mut cx = Context::from_waker(Waker::noop());
        let at = |seconds| now + Duration::from_secs(seconds);
        let tickets = [3, 1, 1, 2, 9].map(|seconds| resting.park(at(seconds)));
        let evicted = |cx: &mut Context<'_>| {
            tickets
                .each_ref()
                .map(|ticket| ticket.poll_evicted(cx).is_ready())
        };

        resting.evict_oldest();
        assert_eq!(evicted(&mut cx), [false, true, false, false, false]);
        // Another one whose last request ended just then.
        let other = resting.park(at(1));
        assert!(tickets[1].poll_evicted(&cx).is_ready() && other.poll_evicted(&cx).is_pending());
        resting.evict_until(at(2));
        assert_eq!(evicted(&mut cx), [false, true, true, true, false]);
        assert_eq!(resting.oldest(), Some(at(3)));
        drop(other);
        resting.evict_all();
        assert_eq!(evicted(&mut cx), [true; 5]);
        assert_eq!(resting.oldest(), None);
    }
}
