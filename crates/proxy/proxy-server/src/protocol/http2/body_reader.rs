//! Reads a body from an HTTP/2 stream. The window is released only for data that has been consumed.

use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http_head::HeaderList;
use http2_proto::StreamError;

use super::any_stream::AnyStream;
use crate::net::timer::Progress;
use crate::protocol::io::{BodySource, RequestBody};
use crate::protocol::message::{BodyError, Step};

/// Reads a body from a stream.
#[derive(Debug)]
pub(crate) struct Http2BodyReader {
    stream: AnyStream,
    /// Received, and not yet consumed.
    data: Bytes,
    is_done: bool,
}

impl Http2BodyReader {
    #[inline(always)]
    pub(crate) fn new(stream: AnyStream) -> Self {
        Self {
            is_done: stream.is_end_stream(),
            stream,
            data: Bytes::new(),
        }
    }

    /// A reader that reports an empty body. For CONNECT, it leaves the stream's data unread until
    /// the tunnel is established.
    pub(crate) fn paused(stream: AnyStream) -> Self {
        Self {
            is_done: true,
            ..Self::new(stream)
        }
    }

    fn needs_data(&self) -> bool {
        self.data.is_empty() && !self.is_done
    }

    fn store(&mut self, received: Result<Option<Bytes>, StreamError>) -> Result<(), BodyError> {
        match received {
            Ok(Some(data)) => self.data = data,
            Ok(None) => self.is_done = true,
            Err(StreamError::Violation(cause)) => return Err(BodyError::Malformed(cause)),
            Err(StreamError::Reset(_) | StreamError::Closed) => return Err(BodyError::Reset),
            Err(_) => return Err(BodyError::Truncated),
        }
        Ok(())
    }

    /// Whether the peer may still be sending the body.
    pub(crate) fn is_arriving(&self) -> bool {
        !self.is_finished()
    }

    /// Reads to the end of the body or to an error, and drops the data.
    pub(crate) async fn discard(&mut self, activity: &Progress) {
        loop {
            self.consume(self.data.len());
            if self.fill().await.is_err() || self.data.is_empty() {
                return;
            }
            activity.mark();
        }
    }

    /// Whether the stream has ended because the peer violated HTTP/2.
    pub(crate) fn has_protocol_error(&self) -> bool {
        matches!(self.stream.error(), Some(StreamError::Violation(_)))
    }
}

impl BodySource for Http2BodyReader {
    #[inline(always)]
    fn step(&mut self) -> Result<Step, BodyError> {
        if self.needs_data()
            && let Poll::Ready(received) = self.stream.try_data()
        {
            self.store(received)?;
        }
        Ok(match self.data.len() {
            0 if self.is_done => Step::End,
            0 => Step::Pending,
            count => Step::Data(count),
        })
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        if !self.needs_data() {
            return Ok(());
        }
        let received = poll_fn(|cx| self.stream.poll_data(cx)).await;
        self.store(received)
    }

    fn data(&self, count: usize) -> &[u8] {
        &self.data[..count]
    }

    fn consume(&mut self, count: usize) {
        self.data.advance(count);
        if self.data.is_empty() {
            // Free the buffer: the next data may be hours away.
            self.data = Bytes::new();
        }
        self.stream.release(count);
    }

    fn take(&mut self, count: usize) -> Bytes {
        self.stream.release(count);
        self.data.split_to(count)
    }

    #[inline(always)]
    fn is_finished(&self) -> bool {
        self.data.is_empty() && (self.is_done || self.stream.is_end_stream())
    }

    fn take_trailers(&mut self) -> Option<HeaderList> {
        self.stream.take_trailers()
    }
}

impl RequestBody for Http2BodyReader {
    fn upgrade(&mut self) {
        self.is_done = false;
    }

    fn is_untouched(&self) -> bool {
        self.data.is_empty()
    }

    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        // The response writer notices a reset.
        Poll::Pending
    }
}
