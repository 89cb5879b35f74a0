//! A buffered request body, sent again by a hedged attempt or a mirror.

use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use http::HeaderMap;

use crate::protocol::io::{BodySource, RequestBody};
use crate::protocol::message::{BodyError, Step};

/// A complete request body in memory.
#[derive(Debug, Clone, Default)]
pub(super) struct BufferedBody {
    pub(super) data: Bytes,
    pub(super) trailers: Option<HeaderMap>,
}

/// Reads a [`BufferedBody`] from its start.
#[derive(Debug)]
pub(super) struct ReplayBody<D> {
    remaining: BufferedBody,
    poll_disconnect: D,
}

impl<D: FnMut(&mut Context<'_>) -> Poll<()>> ReplayBody<D> {
    /// `poll_disconnect` watches the client that the body came from.
    pub(super) fn new(body: BufferedBody, poll_disconnect: D) -> Self {
        Self {
            remaining: body,
            poll_disconnect,
        }
    }
}

impl<D> BodySource for ReplayBody<D> {
    fn step(&mut self) -> Result<Step, BodyError> {
        Ok(match self.remaining.data.len() {
            0 => Step::End,
            count => Step::Data(count),
        })
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        Ok(())
    }

    fn data(&self, count: usize) -> &[u8] {
        &self.remaining.data[..count]
    }

    fn consume(&mut self, count: usize) {
        self.remaining.data.advance(count);
    }

    fn take(&mut self, count: usize) -> Bytes {
        self.remaining.data.split_to(count)
    }

    fn is_finished(&self) -> bool {
        self.remaining.data.is_empty() && self.remaining.trailers.is_none()
    }

    fn take_trailers(&mut self) -> Option<HeaderMap> {
        self.remaining.trailers.take()
    }
}

impl<D: FnMut(&mut Context<'_>) -> Poll<()>> RequestBody for ReplayBody<D> {
    fn is_untouched(&self) -> bool {
        false
    }

    /// Upgrades are neither hedged nor mirrored.
    fn upgrade(&mut self) {}

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        (self.poll_disconnect)(cx)
    }
}
