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
pub(crate) struct Resting {
    /// By when the last request ended, and a number that nobody else has.
    all: RefCell<BTreeMap<Place, Waker>>,
    numbers: Cell<u64>,
}

type Place = (Instant, u64);

/// The place of one that rests.
#[derive(Debug)]
pub(crate) struct Seat<'a> {
    resting: &'a Resting,
    place: Place,
}

impl Resting {
    /// A place for one that has had no request since then.
    pub(crate) fn sit_down(&self, since: Instant) -> Seat<'_> {
        let place = (since, self.numbers.get());
        self.numbers.set(place.1 + 1);
        self.all.borrow_mut().insert(place, Waker::noop().clone());
        Seat {
            resting: self,
            place,
        }
    }

    /// Since when the one has rested that has for longest.
    pub(crate) fn longest(&self) -> Option<Instant> {
        self.all
            .borrow()
            .first_key_value()
            .map(|(place, _)| place.0)
    }

    /// Calls the one that has rested longest.
    pub(crate) fn call_one(&self) {
        let first = self.all.borrow_mut().pop_first();
        if let Some((_, waker)) = first {
            waker.wake();
        }
    }

    /// Calls all who have rested since then or for longer.
    pub(crate) fn call_until(&self, limit: Instant) {
        while self.longest().is_some_and(|since| since <= limit) {
            self.call_one();
        }
    }

    /// Calls everybody.
    pub(crate) fn call_all(&self) {
        let all = self.all.take();
        all.into_values().for_each(Waker::wake);
    }
}

impl Seat<'_> {
    /// Ready once it was called.
    pub(crate) fn poll_called(&self, cx: &Context<'_>) -> Poll<()> {
        match self.resting.all.borrow_mut().get_mut(&self.place) {
            Some(waker) => {
                waker.clone_from(cx.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        }
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        self.resting.all.borrow_mut().remove(&self.place);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_longest_goes_first_and_nobody_takes_anothers_place() {
        let (resting, now) = (Resting::default(), Instant::now());
        let mut cx = Context::from_waker(Waker::noop());
        let at = |seconds| now + Duration::from_secs(seconds);
        let seats = [3, 1, 1, 2, 9].map(|seconds| resting.sit_down(at(seconds)));
        let called =
            |cx: &mut Context<'_>| seats.each_ref().map(|seat| seat.poll_called(cx).is_ready());

        resting.call_one();
        assert_eq!(called(&mut cx), [false, true, false, false, false]);
        // Another one whose last request ended just then.
        let other = resting.sit_down(at(1));
        assert!(seats[1].poll_called(&cx).is_ready() && other.poll_called(&cx).is_pending());
        resting.call_until(at(2));
        assert_eq!(called(&mut cx), [false, true, true, true, false]);
        assert_eq!(resting.longest(), Some(at(3)));
        drop(other);
        resting.call_all();
        assert_eq!(called(&mut cx), [true; 5]);
        assert_eq!(resting.longest(), None);
    }
}
