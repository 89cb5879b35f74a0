//! The time of a worker's current turn.
//!
//! The tasks of one turn handle input that was read together, so one reading of the clock serves all.

use std::cell::Cell;

use tokio::time::Instant;

thread_local! {
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// When the current turn started, or the present time outside of one.
#[inline]
pub(crate) fn now() -> Instant {
    STARTED.get().unwrap_or_else(Instant::now)
}

/// A turn, which lasts until this is dropped.
#[derive(Debug)]
pub(crate) struct Turn(());

impl Turn {
    pub(crate) fn start() -> Self {
        STARTED.set(Some(Instant::now()));
        Self(())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        STARTED.set(None);
    }
}
