//! Writes a body to an HTTP/2 stream, no faster than the peer's window allows.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::{io, mem};

use http_head::HeaderList;
use http2_proto::{Reason, StreamError};
use tokio::task::yield_now;

use super::any_stream::AnyStream;
use crate::protocol::io::{BodySink, BodySource};
use crate::protocol::trailers::{MessageKind, without_forbidden};

/// Writes a body to a stream. Dropping it before the end resets the stream.
#[derive(Debug)]
pub(crate) struct Http2BodyWriter<'a> {
    stream: AnyStream,
    ended: bool,
    /// The stream stays open after the body, because an upgrade may follow.
    keeps_open: bool,
    body_bytes: &'a mut u64,
    /// The error code that is sent if the body is not completed.
    pub(super) reset_reason: Reason,
    kind: MessageKind,
}

impl<'a> Http2BodyWriter<'a> {
    /// `ended` means that the head has already ended the stream.
    pub(super) fn new(
        stream: AnyStream,
        ended: bool,
        body_bytes: &'a mut u64,
        kind: MessageKind,
    ) -> Self {
        Self {
            stream,
            ended,
            keeps_open: false,
            body_bytes,
            reset_reason: match kind {
                MessageKind::Request => Reason::CANCEL,
                MessageKind::Response => Reason::INTERNAL_ERROR,
            },
            kind,
        }
    }

    /// Keeps the stream open after the body, until [`BodySink::upgrade`].
    pub(crate) fn keep_open(&mut self) {
        self.keeps_open = true;
    }

    /// Sends a prefix of `data`, which is not empty, and returns its length.
    async fn write(&mut self, data: &[u8], last: bool) -> io::Result<usize> {
        let sent = poll_fn(|cx| self.stream.poll_send(cx, data, last)).await;
        let count = sent.map_err(closed)?;
        *self.body_bytes += count as u64;
        self.ended = last && count == data.len();
        Ok(count)
    }
}

/// The error of a write to a stream that has ended.
pub(super) fn closed(_: StreamError) -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

impl Drop for Http2BodyWriter<'_> {
    fn drop(&mut self) {
        if !self.ended {
            self.stream.reset(self.reset_reason);
        }
    }
}

impl BodySink for Http2BodyWriter<'_> {
    async fn send(&mut self, mut data: &[u8], last: bool) -> io::Result<()> {
        while !data.is_empty() {
            data = &data[self.write(data, last).await?..];
        }
        Ok(())
    }

    async fn forward(&mut self, body: &mut impl BodySource, count: usize) -> io::Result<()> {
        let data = body.take(count);
        self.send(&data, body.is_finished()).await
    }

    /// The connection writes its output without being asked.
    async fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn finish(&mut self, trailers: Option<HeaderList>) -> io::Result<()> {
        if self.keeps_open || mem::replace(&mut self.ended, true) {
            return Ok(());
        }
        let trailers = trailers.map(|it| without_forbidden(it, self.kind));
        self.stream.finish(trailers).map_err(closed)
    }

    fn upgrade(&mut self) {
        self.keeps_open = false;
    }

    async fn drain(&mut self) {
        match &self.stream {
            AnyStream::Http2(stream) => poll_fn(|cx| stream.poll_drained(cx)).await,
            // QUIC does not report what is unsent. This lets the connection send what it can.
            AnyStream::Http3(_) => yield_now().await,
        }
    }

    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self.ended {
            true => Poll::Pending,
            false => self.stream.poll_error(cx).map(drop),
        }
    }
}
