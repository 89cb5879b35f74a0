//! A buffered request body, sent again by a hedged attempt or a mirror.

use std::task::{Context, Poll};

use bytes::Bytes;
use http_head::HeaderList;

use crate::protocol::io::{BodySource, RequestBody};
use crate::protocol::message::{BodyError, Step};

/// A complete request body in memory.
#[derive(Debug, Clone, Default)]
pub(super) struct BufferedBody {
    pub(super) data: Bytes,
    pub(super) trailers: Option<HeaderList>,
}

/// The source of an upload that already has its [`BufferedBody`]. It only watches the client.
#[derive(Debug)]
pub(super) struct ReplayBody<D> {
    poll_disconnect: D,
}

impl<D: FnMut(&mut Context<'_>) -> Poll<()>> ReplayBody<D> {
    pub(super) fn new(poll_disconnect: D) -> Self {
        Self { poll_disconnect }
    }
}

impl<D> BodySource for ReplayBody<D> {
    fn step(&mut self) -> Result<Step, BodyError> {
        Ok(Step::End)
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        Ok(())
    }

    fn data(&self, _: usize) -> &[u8] {
        &[]
    }

    fn consume(&mut self, _: usize) {}

    fn take(&mut self, _: usize) -> Bytes {
        Bytes::new()
    }

    fn is_finished(&self) -> bool {
        true
    }

    fn take_trailers(&mut self) -> Option<HeaderList> {
        None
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
