//! Abandons the wait for a connection to an endpoint that has become unreachable or unresponsive.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Upstream;
use super::connect_error::ConnectError;

/// How often a caller that waits for a connection checks its endpoint.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// Awaits `opening` until `should_abandon`. The caller must then drop it.
pub(crate) fn abandon_when<T>(
    mut opening: Pin<&mut impl Future<Output = Result<T, ConnectError>>>,
    should_abandon: impl Fn() -> bool,
) -> impl Future<Output = Result<T, ConnectError>> {
    let mut review = None;
    poll_fn(move |cx| {
        if let Poll::Ready(opened) = opening.as_mut().poll(cx) {
            return Poll::Ready(opened);
        }
        let review = review.get_or_insert_with(|| Box::pin(sleep(REVIEW_INTERVAL)));
        while review.as_mut().poll(cx).is_ready() {
            if should_abandon() {
                return Poll::Ready(Err(ConnectError::Abandoned));
            }
            review.as_mut().reset(Instant::now() + REVIEW_INTERVAL);
        }
        Poll::Pending
    })
}

/// A connect in flight. It counts as failed if it is dropped while its endpoint is unreachable or
/// unresponsive. A request that only waits at the connection limit has none.
pub(super) struct PendingConnect<'a> {
    pub(super) upstream: &'a Upstream,
    pub(super) endpoint: usize,
    pub(super) started: Instant,
}

impl PendingConnect<'_> {
    /// The connect has a result, which its caller counts.
    pub(super) fn finish(self) {
        std::mem::forget(self);
    }
}

impl Drop for PendingConnect<'_> {
    fn drop(&mut self) {
        let (upstream, endpoint) = (self.upstream, self.endpoint);
        // A request may get its permit just before it leaves.
        if self.started.elapsed() >= REVIEW_INTERVAL
            && (upstream.is_unreachable(endpoint)
                || upstream.is_unresponsive(endpoint, self.started))
        {
            upstream.counters().connect_failures.increment();
            upstream.record_connect(endpoint, false);
            upstream.note_connect_error(endpoint, &ConnectError::Abandoned);
            upstream.record_connect_failure(endpoint);
        }
    }
}
