//! What the end of a client's stream means for a request that it has sent in full.
//!
//! A client that gives up looks the same as one that half-closes, or that wants no response. Only
//! the latter two close right after the request.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

/// A close this soon after the request belongs to it.
const PROMPT_CLOSE: Duration = Duration::from_millis(100);
/// How long such a request goes on. Its client may be gone, and its route may have no timeout.
const GRACE: Duration = Duration::from_secs(30);

/// Delays the cancellation of a request whose client has closed promptly.
#[derive(Debug, Default)]
pub(super) struct HalfClose {
    /// When the request was first seen to be complete.
    completed: Option<Instant>,
    grace: Option<Pin<Box<Sleep>>>,
}

impl HalfClose {
    /// Ready when the complete request is to be cancelled. `poll_closed` watches its connection.
    pub(super) fn poll_abandoned(
        &mut self,
        cx: &mut Context<'_>,
        poll_closed: impl FnOnce(&mut Context<'_>) -> Poll<()>,
    ) -> Poll<()> {
        if let Some(grace) = &mut self.grace {
            return grace.as_mut().poll(cx);
        }
        let completed = self.completed;
        self.completed.get_or_insert_with(Instant::now);
        ready!(poll_closed(cx));
        if completed.is_some_and(|at| at.elapsed() > PROMPT_CLOSE) {
            return Poll::Ready(());
        }
        self.grace.insert(Box::pin(sleep(GRACE))).as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn only_a_late_close_cancels_at_once() {
        let cx = &mut Context::from_waker(Waker::noop());
        let mut prompt = HalfClose::default();
        assert!(prompt.poll_abandoned(cx, |_| Poll::Ready(())).is_pending());
        let mut late = HalfClose {
            completed: Some(Instant::now() - 2 * PROMPT_CLOSE),
            grace: None,
        };
        assert!(late.poll_abandoned(cx, |_| Poll::Pending).is_pending());
        assert!(late.poll_abandoned(cx, |_| Poll::Ready(())).is_ready());
    }
}
