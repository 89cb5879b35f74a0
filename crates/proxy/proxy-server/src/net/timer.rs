//! One timer for all of a connection's deadlines.
//!
//! Moving a deadline later costs nothing: the timer stays where it is, and is reset only if it
//! fires early.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::net::turn;

/// The deadline passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Elapsed;

/// A connection's timer.
#[derive(Debug)]
pub(crate) struct Timer {
    sleep: Pin<Box<Sleep>>,
    armed: Instant,
    /// The task that `sleep` will wake. Polling it again for that task would change nothing.
    task: Option<Waker>,
}

impl Timer {
    /// Creates a timer that is armed on first use. Takes `now` to save a clock read.
    pub(crate) fn new(now: Instant) -> Self {
        let armed = now + Duration::from_secs(3600);
        Self {
            sleep: Box::pin(sleep_until(armed)),
            armed,
            task: None,
        }
    }

    /// Runs `work` until it completes or the deadline passes. `deadline` is evaluated on every
    /// poll, so it may move in the meantime; `None` means no deadline.
    ///
    /// Pin a large future first (`pin!`): an `async fn` stores a future that it takes by value
    /// twice.
    pub(crate) async fn until<F: Future>(
        &mut self,
        deadline: impl Fn() -> Option<Instant>,
        work: F,
    ) -> Result<F::Output, Elapsed> {
        let mut work = pin!(work);
        poll_fn(|cx| {
            if let Poll::Ready(output) = work.as_mut().poll(cx) {
                return Poll::Ready(Ok(output));
            }
            self.poll_elapsed(cx, &deadline).map(Err)
        })
        .await
    }

    pub(crate) fn poll_elapsed(
        &mut self,
        cx: &mut Context<'_>,
        deadline: &impl Fn() -> Option<Instant>,
    ) -> Poll<Elapsed> {
        let Some(mut due) = deadline() else {
            return Poll::Pending;
        };
        loop {
            if due < self.armed {
                self.arm(due);
            }
            if self
                .task
                .as_ref()
                .is_some_and(|task| task.will_wake(cx.waker()))
                && !self.sleep.is_elapsed()
            {
                return Poll::Pending;
            }
            // If the task had used up its budget, the poll would not register it.
            if pin!(unconstrained(&mut self.sleep)).poll(cx).is_pending() {
                self.task = Some(cx.waker().clone());
                return Poll::Pending;
            }
            // The timer fired, but the deadline may have moved since it was armed.
            due = match deadline() {
                None => return Poll::Pending,
                Some(due) if due <= Instant::now() => return Poll::Ready(Elapsed),
                Some(due) => due,
            };
            self.arm(due);
        }
    }

    fn arm(&mut self, due: Instant) {
        self.sleep.as_mut().reset(due);
        (self.armed, self.task) = (due, None);
    }
}

/// The time of the last I/O progress, for idle timeouts.
#[derive(Debug)]
pub(crate) struct Progress {
    at: Cell<Instant>,
    /// The number of directions that have sent all they have, and wait for more.
    pub(crate) quiet: Cell<u8>,
    /// Part of the response body has been relayed.
    pub(crate) has_response_data: Cell<bool>,
}

impl Progress {
    /// Starts at `now`.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            at: Cell::new(now),
            quiet: Cell::new(0),
            has_response_data: Cell::new(false),
        }
    }

    /// Records progress at the current time.
    pub(crate) fn mark(&self) {
        self.at.set(turn::now());
    }

    /// Records progress at `now`, which saves a clock read.
    pub(crate) fn restart(&self, now: Instant) {
        self.at.set(now);
    }

    /// When an idle timeout of this length expires.
    pub(crate) fn deadline(&self, timeout: Duration) -> Instant {
        self.at.get() + timeout
    }
}

/// The earlier of two optional deadlines.
pub(crate) fn earlier(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    #[tokio::test]
    async fn deadlines_may_move_in_both_directions() {
        let mut timer = Timer::new(Instant::now());
        for millis in [20, 5, 40, 10] {
            let before = Instant::now();
            let deadline = before + MILLI * millis;
            let ended = timer.until(|| Some(deadline), pending::<()>()).await;
            assert_eq!(ended, Err(Elapsed));
            assert!(before.elapsed() >= MILLI * millis);
        }
        assert_eq!(timer.until(|| None, async { 7 }).await, Ok(7));
    }

    #[tokio::test(start_paused = true)]
    async fn progress_postpones_the_idle_deadline() {
        let start = Instant::now();
        let mut timer = Timer::new(start);
        let progress = Progress::new(start);
        let work = async {
            for _ in 0..5 {
                tokio::time::sleep(MILLI * 10).await;
                progress.mark();
            }
            pending::<()>().await;
        };
        let deadline = || Some(progress.deadline(MILLI * 2000).min(start + MILLI * 100));
        assert_eq!(timer.until(deadline, work).await, Err(Elapsed));
        assert!(progress.at.get() - start >= MILLI * 50);

        let stalled = || Some(progress.deadline(MILLI * 10));
        assert_eq!(timer.until(stalled, pending::<()>()).await, Err(Elapsed));
    }
}
