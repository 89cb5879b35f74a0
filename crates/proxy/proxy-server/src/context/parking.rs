//! Parked connections: idle downstream connections that wait for their next request.
//!
//! They are kept in one map, longest idle first, at a few bytes each. A timer and a notification
//! per connection would make up half of an idle connection's memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use tokio::time::Instant;

/// The parked connections of one listener on one worker.
#[derive(Debug, Default)]
pub(crate) struct ParkedConnections {
    /// Keyed by the end of the last request, and a unique id.
    wakers: RefCell<BTreeMap<Key, Waker>>,
    next_id: Cell<u64>,
}

type Key = (Instant, u64);

/// A parked connection's entry. Dropping it removes the entry.
#[derive(Debug)]
pub(crate) struct ParkingTicket<'a> {
    parked: &'a ParkedConnections,
    key: Key,
}

impl ParkedConnections {
    /// Parks a connection that has been idle since `since`.
    pub(crate) fn park(&self, since: Instant) -> ParkingTicket<'_> {
        let key = (since, self.next_id.get());
        self.next_id.set(key.1 + 1);
        self.wakers.borrow_mut().insert(key, Waker::noop().clone());
        ParkingTicket { parked: self, key }
    }

    /// Since when the longest-idle connection has been idle.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.wakers.borrow().first_key_value().map(|(key, _)| key.0)
    }

    /// Wakes the longest-idle connection so that it closes.
    pub(crate) fn evict_oldest(&self) {
        let first = self.wakers.borrow_mut().pop_first();
        if let Some((_, waker)) = first {
            waker.wake();
        }
    }

    /// Evicts the connections that have been idle since `cutoff` or earlier.
    pub(crate) fn evict_until(&self, cutoff: Instant) {
        while self.oldest().is_some_and(|since| since <= cutoff) {
            self.evict_oldest();
        }
    }

    /// Evicts all connections.
    pub(crate) fn evict_all(&self) {
        let wakers = self.wakers.take();
        wakers.into_values().for_each(Waker::wake);
    }
}

impl ParkingTicket<'_> {
    /// Ready once the connection has been evicted.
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
    fn evicts_the_longest_idle_first_and_never_reuses_a_key() {
        let (parked, now) = (ParkedConnections::default(), Instant::now());
        let mut cx = Context::from_waker(Waker::noop());
        let at = |seconds| now + Duration::from_secs(seconds);
        let tickets = [3, 1, 1, 2, 9].map(|seconds| parked.park(at(seconds)));
        let evicted = |cx: &mut Context<'_>| {
            tickets
                .each_ref()
                .map(|ticket| ticket.poll_evicted(cx).is_ready())
        };

        parked.evict_oldest();
        assert_eq!(evicted(&mut cx), [false, true, false, false, false]);
        // A new connection with the same idle time as the evicted one.
        let other = parked.park(at(1));
        assert!(tickets[1].poll_evicted(&cx).is_ready() && other.poll_evicted(&cx).is_pending());
        parked.evict_until(at(2));
        assert_eq!(evicted(&mut cx), [false, true, true, true, false]);
        assert_eq!(parked.oldest(), Some(at(3)));
        drop(other);
        parked.evict_all();
        assert_eq!(evicted(&mut cx), [true; 5]);
        assert_eq!(parked.oldest(), None);
    }
}
