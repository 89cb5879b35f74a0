//! A body that goes out on a stream of HTTP/2.
//!
//! Owns when its bytes are made into frames: short pieces wait for each other.

use std::future::poll_fn;
use std::io;
use std::mem;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::{Reason, SendStream};
use http::HeaderMap;

use crate::protocol::http1::{TrailersOf, without_forbidden};
use crate::protocol::io::{Sink, Source};

/// A piece of a body below this size may wait for the next one.
const SHORT_BYTES: usize = 1024;
/// So much of them at most.
const GATHERED_BYTES_MAX: usize = 16 * 1024;

/// A body that goes out on a stream.
#[derive(Debug)]
pub(crate) struct Streaming<'a> {
    /// `None`: the stream was closed before.
    stream: Option<SendStream<Bytes>>,
    /// Short pieces that wait for more, or for [`Sink::flush`]: a frame for each would cost both ends more than it has.
    gathered: BytesMut,
    ended: bool,
    /// The body's end is not that of the stream: both sides may go over to something else.
    held: bool,
    /// Bytes of body sent.
    sent: &'a mut u64,
    /// What the other side is told if the body does not come to its end.
    pub(super) fault: Reason,
    of: TrailersOf,
}

impl<'a> Streaming<'a> {
    /// A body that is sent there, unless the stream `ended` with its head.
    pub(super) fn new(
        stream: Option<SendStream<Bytes>>,
        ended: bool,
        sent: &'a mut u64,
        of: TrailersOf,
    ) -> Self {
        Self {
            stream,
            gathered: BytesMut::new(),
            ended,
            held: false,
            sent,
            fault: match of {
                TrailersOf::Request => Reason::CANCEL,
                TrailersOf::Answer => Reason::INTERNAL_ERROR,
            },
            of,
        }
    }

    /// Leaves the stream open behind the body, until [`Sink::switch`].
    pub(crate) fn hold(&mut self) {
        self.held = true;
    }

    /// Sends `data`, or keeps it for a while; nothing follows the `last`.
    async fn put(&mut self, data: Bytes, last: bool) -> io::Result<()> {
        let all = self.gathered.len() + data.len();
        if !last && data.len() < SHORT_BYTES && all < GATHERED_BYTES_MAX {
            self.gathered.extend_from_slice(&data);
            return Ok(());
        }
        if self.gathered.is_empty() {
            return self.put_now(data, last).await;
        }
        self.gathered.extend_from_slice(&data);
        let all = self.gathered.split().freeze();
        self.put_now(all, last).await
    }

    async fn put_now(&mut self, mut data: Bytes, last: bool) -> io::Result<()> {
        let stream = self.stream.as_mut().ok_or_else(closed)?;
        while !data.is_empty() {
            stream.reserve_capacity(data.len());
            let room = match stream.capacity() {
                0 => poll_fn(|cx| poll_room(stream, cx)).await?,
                room => room,
            };
            let piece = data.split_to(room.min(data.len()));
            *self.sent += piece.len() as u64;
            let end = last && data.is_empty();
            stream.send_data(piece, end).map_err(|_| closed())?;
            self.ended |= end;
        }
        Ok(())
    }
}

fn poll_room(stream: &mut SendStream<Bytes>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
    Poll::Ready(match ready!(stream.poll_capacity(cx)) {
        Some(Ok(room)) => Ok(room),
        Some(Err(_)) | None => Err(closed()),
    })
}

pub(super) fn closed() -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

impl Drop for Streaming<'_> {
    fn drop(&mut self) {
        if let Some(stream) = &mut self.stream
            && !self.ended
        {
            stream.send_reset(self.fault);
        }
    }
}

impl Sink for Streaming<'_> {
    async fn send(&mut self, data: &[u8], last: bool) -> io::Result<()> {
        self.put(Bytes::copy_from_slice(data), last).await
    }

    async fn pass(&mut self, body: &mut impl Source, count: usize) -> io::Result<()> {
        let data = body.take(count);
        let last = body.is_over();
        self.put(data, last).await
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.gathered.is_empty() {
            return Ok(());
        }
        let gathered = self.gathered.split().freeze();
        self.put_now(gathered, false).await
    }

    async fn finish(&mut self, trailers: Option<HeaderMap>) -> io::Result<()> {
        self.flush().await?;
        if self.held || mem::replace(&mut self.ended, true) {
            return Ok(());
        }
        let stream = self.stream.as_mut().ok_or_else(closed)?;
        let sent = match trailers.map(|all| without_forbidden(all, self.of)) {
            Some(trailers) if !trailers.is_empty() => stream.send_trailers(trailers),
            _ => stream.send_data(Bytes::new(), true),
        };
        sent.map_err(|_| closed())
    }

    fn switch(&mut self) {
        self.held = false;
    }

    fn poll_broken(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.stream {
            Some(stream) if !self.ended => stream.poll_reset(cx).map(|_| ()),
            _ => Poll::Pending,
        }
    }
}
