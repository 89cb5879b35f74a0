//! Passes a body to a filter that holds back the head until it has seen that body.
//!
//! The output stays in the [`BodyFilters`], where the later filters pick it up.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use proxy_filters::{BodyChunk, LocalFuture};

use super::body::BodyFilters;
use super::stage::Stage;
use crate::net::timer::Progress;
use crate::protocol::io::BodySource;
use crate::protocol::message::BodyError;

type Feeding<'a> = LocalFuture<'a, Result<(), BodyError>>;

/// A body that can be read before its head has passed all filters.
pub(crate) trait EarlyBody {
    /// Passes it to `filters` until they have output.
    fn feed<'a>(&'a mut self, filters: &'a mut BodyFilters, progress: &'a Progress) -> Feeding<'a>;
}

impl<S: BodySource> EarlyBody for S {
    fn feed<'a>(&'a mut self, filters: &'a mut BodyFilters, progress: &'a Progress) -> Feeding<'a> {
        Box::pin(filters.read_until_output(self, progress))
    }
}

/// The body of a local reply, until the filters have taken it.
pub(super) struct ReplyBody(pub(super) Option<Bytes>);

impl ReplyBody {
    pub(super) fn move_to(&mut self, filters: &mut BodyFilters) {
        if let Some(data) = self.0.take() {
            filters.start_with(BodyChunk {
                data,
                is_last: true,
                trailers: None,
            });
        }
    }
}

impl EarlyBody for ReplyBody {
    fn feed<'a>(&'a mut self, filters: &'a mut BodyFilters, _: &'a Progress) -> Feeding<'a> {
        self.move_to(filters);
        Box::pin(filters.flush())
    }
}

pub(super) fn holds_head(filter: &dyn Stage) -> bool {
    let mut cx = Context::from_waker(Waker::noop());
    filter.poll_release(&mut cx).is_pending()
}

/// Runs `feeding` until `filter` releases the head. A filter's rejection stays in the body's filters.
pub(super) async fn until_released(
    filter: &dyn Stage,
    mut feeding: Feeding<'_>,
) -> Result<(), BodyError> {
    // The filter comes second, because feeding may leave it with a no-op waker.
    poll_fn(|cx| match feeding.as_mut().poll(cx) {
        Poll::Pending => filter.poll_release(cx).map(Ok),
        Poll::Ready(Err(BodyError::Rejected)) => Poll::Ready(Ok(())),
        ready => ready,
    })
    .await
}
