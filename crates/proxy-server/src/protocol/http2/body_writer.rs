//! Writes a body to an HTTP/2 stream, coalescing small chunks into fewer DATA frames.

use std::future::poll_fn;
use std::io;
use std::mem;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::{Reason, SendStream};
use http::HeaderMap;

use crate::protocol::io::{BodySink, BodySource};
use crate::protocol::trailers::{MessageKind, without_forbidden};

/// A chunk below this size may be buffered until the next one.
const SMALL_CHUNK_BYTES: usize = 1024;
/// The limit of that buffer.
const BUFFERED_BYTES_MAX: usize = 16 * 1024;

/// Writes a body to a stream. Dropping it before the end resets the stream.
#[derive(Debug)]
pub(crate) struct Http2BodyWriter<'a> {
    /// `None` if the stream was already closed.
    stream: Option<SendStream<Bytes>>,
    /// Small chunks that wait for more data or for [`BodySink::flush`]. A frame for each would cost
    /// both peers more than its payload.
    buffered: BytesMut,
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
        stream: Option<SendStream<Bytes>>,
        ended: bool,
        body_bytes: &'a mut u64,
        kind: MessageKind,
    ) -> Self {
        Self {
            stream,
            buffered: BytesMut::new(),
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

    /// Sends or buffers `data`; `last` means that nothing follows.
    async fn write(&mut self, data: Bytes, last: bool) -> io::Result<()> {
        let total = self.buffered.len() + data.len();
        if !last && data.len() < SMALL_CHUNK_BYTES && total < BUFFERED_BYTES_MAX {
            self.buffered.extend_from_slice(&data);
            return Ok(());
        }
        if self.buffered.is_empty() {
            return self.write_frames(data, last).await;
        }
        self.buffered.extend_from_slice(&data);
        let coalesced = self.buffered.split().freeze();
        self.write_frames(coalesced, last).await
    }

    async fn write_frames(&mut self, mut data: Bytes, last: bool) -> io::Result<()> {
        let stream = self.stream.as_mut().ok_or_else(closed)?;
        while !data.is_empty() {
            stream.reserve_capacity(data.len());
            let capacity = match stream.capacity() {
                0 => poll_fn(|cx| poll_capacity(stream, cx)).await?,
                capacity => capacity,
            };
            let frame = data.split_to(capacity.min(data.len()));
            *self.body_bytes += frame.len() as u64;
            let end = last && data.is_empty();
            stream.send_data(frame, end).map_err(|_| closed())?;
            self.ended |= end;
        }
        Ok(())
    }
}

pub(super) fn poll_capacity(
    stream: &mut SendStream<Bytes>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    Poll::Ready(match ready!(stream.poll_capacity(cx)) {
        Some(Ok(capacity)) => Ok(capacity),
        Some(Err(_)) | None => Err(closed()),
    })
}

pub(super) fn closed() -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

impl Drop for Http2BodyWriter<'_> {
    fn drop(&mut self) {
        if let Some(stream) = &mut self.stream
            && !self.ended
        {
            stream.send_reset(self.reset_reason);
        }
    }
}

impl BodySink for Http2BodyWriter<'_> {
    async fn send(&mut self, data: &[u8], last: bool) -> io::Result<()> {
        self.write(Bytes::copy_from_slice(data), last).await
    }

    async fn forward(&mut self, body: &mut impl BodySource, count: usize) -> io::Result<()> {
        let data = body.take(count);
        let last = body.is_finished();
        self.write(data, last).await
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.buffered.is_empty() {
            return Ok(());
        }
        let buffered = self.buffered.split().freeze();
        self.write_frames(buffered, false).await
    }

    async fn finish(&mut self, trailers: Option<HeaderMap>) -> io::Result<()> {
        self.flush().await?;
        if self.keeps_open || mem::replace(&mut self.ended, true) {
            return Ok(());
        }
        let stream = self.stream.as_mut().ok_or_else(closed)?;
        let sent = match trailers.map(|it| without_forbidden(it, self.kind)) {
            Some(trailers) if !trailers.is_empty() => stream.send_trailers(trailers),
            _ => stream.send_data(Bytes::new(), true),
        };
        sent.map_err(|_| closed())
    }

    fn upgrade(&mut self) {
        self.keeps_open = false;
    }

    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.stream {
            Some(stream) if !self.ended => stream.poll_reset(cx).map(|_| ()),
            _ => Poll::Pending,
        }
    }
}
