//! The waker of a task that waits for a stream or a PING.

use std::task::{Context, Poll, Waker};

/// A waker that is kept after it is woken, because the same task usually waits again.
#[derive(Debug, Default)]
pub struct Wakeup {
    waker: Option<Waker>,
    is_waiting: bool,
}

impl Wakeup {
    /// Registers the task, and returns `Pending`.
    pub fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        if !self
            .waker
            .as_ref()
            .is_some_and(|it| it.will_wake(cx.waker()))
        {
            self.waker = Some(cx.waker().clone());
        }
        self.is_waiting = true;
        Poll::Pending
    }

    /// Wakes the task, if it is waiting.
    #[inline]
    pub fn wake(&mut self) {
        if std::mem::take(&mut self.is_waiting)
            && let Some(waker) = &self.waker
        {
            waker.wake_by_ref();
        }
    }
}
