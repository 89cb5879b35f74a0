//! The filter for a route's `max_request_body`.
//!
//! It counts a body of unknown length as it streams through. The decision checks a known length.

use std::task::{Context, Poll};

use proxy_config::decision::Rejection;
use proxy_filters::{BodyChunk, BodyFilter};

use super::stage::{BodyStage, Stage};
use crate::http::reply::{LocalReply, ReplyReason};
use crate::http::request::context::RequestContext;
use crate::protocol::message::Framing;

/// Rejects a request body of more than `bytes_max` bytes with a 413.
pub(super) struct BodyLimit {
    bytes_max: u64,
}

impl BodyLimit {
    /// `None` unless the request has a body of unknown length, and its route enforces a limit.
    pub(super) fn for_request(context: &RequestContext<'_>) -> Option<Self> {
        let bytes_max = context.route.limits.enforced_body()?;
        (context.framing == Framing::Chunked).then_some(Self { bytes_max })
    }
}

impl Stage for BodyLimit {
    fn request_body(&self, _: &RequestContext<'_>) -> Option<BodyStage> {
        Some(Box::new(RemainingBytes(self.bytes_max)))
    }
}

/// How many more bytes the body may have.
struct RemainingBytes(u64);

impl BodyFilter<LocalReply> for RemainingBytes {
    fn poll_chunk(
        &mut self,
        _: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<LocalReply>>> {
        let Some(remaining) = self.0.checked_sub(chunk.data.len() as u64) else {
            return Poll::Ready(Err(LocalReply::error(ReplyReason::Rejected(
                Rejection::BodyTooLarge,
            ))));
        };
        self.0 = remaining;
        Poll::Ready(Ok(()))
    }

    fn preserves_length(&self) -> bool {
        true
    }
}
