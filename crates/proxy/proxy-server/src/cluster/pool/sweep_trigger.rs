//! Lets a connection pool ask for a sweep.

use std::cell::RefCell;
use std::task::Waker;

/// Requests one sweep, however often it fires before that.
#[derive(Debug, Default)]
pub(super) struct SweepTrigger(RefCell<Option<Waker>>);

impl SweepTrigger {
    /// All wakers of a cluster on one worker have the same effect, so an earlier one may stay.
    pub(super) fn arm(&self, waker: &Waker) {
        self.0.borrow_mut().get_or_insert_with(|| waker.clone());
    }

    #[inline(always)]
    pub(super) fn fire(&self) {
        if let Some(waker) = self.0.take() {
            waker.wake();
        }
    }
}
