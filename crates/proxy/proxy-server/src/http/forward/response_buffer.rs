//! Response buffering: reads a response ahead of a slow client.
//!
//! The exchange writes to a queue in place of the client. It therefore ends, and frees its upstream
//! connection and permits, as soon as the rest of the body fits. [`ResponseBuffer::deliver`] empties
//! the queue concurrently, so no data is held back.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use http::header;
use http_head::HeaderList;

use super::exchange::describe_body_timeout;
use crate::http::request::context::RequestContext;
use crate::http::request::deadlines::within;
use crate::http::request::record::RequestRecord;
use crate::net::timer::Timer;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::io::{BodySink, BodySource, ResponseWriter};
use crate::protocol::message::{Framing, RequestHead, ResponseHead, Upgrade};
use crate::protocol::response::ResponseOptions;
use crate::stats::buffer_memory::{BufferKind, Reservation};

/// Small chunks share a block, which bounds their overhead.
const BLOCK_BYTES_MIN: usize = 4 * 1024;
const BLOCK_BYTES_MAX: usize = 64 * 1024;

struct Block {
    data: Vec<u8>,
    _reservation: Option<Reservation>,
}

/// The part of a response that the client has yet to receive.
#[derive(Default)]
struct Queue {
    blocks: VecDeque<Block>,
    bytes: usize,
    /// The upstream's body is complete.
    is_ended: bool,
    trailers: Option<HeaderList>,
    /// A write to the client is in flight.
    is_writing: bool,
    /// Whether the delivery succeeded, once it is over.
    is_delivered: Option<bool>,
    has_overflowed: bool,
    /// The exchange, while it waits for capacity.
    blocked: Option<Waker>,
}

impl Queue {
    fn pop(&mut self) -> Option<Block> {
        let block = self.blocks.pop_front()?;
        self.bytes -= block.data.len();
        if let Some(exchange) = self.blocked.take() {
            exchange.wake();
        }
        Some(block)
    }
}

/// The buffer of one request. `S` is the client's sink.
pub(super) struct ResponseBuffer<'a, S> {
    context: &'a RequestContext<'a>,
    /// Set when a response starts that is to be buffered.
    sink: Cell<Option<S>>,
    queue: RefCell<Queue>,
}

impl<'a, S: BodySink> ResponseBuffer<'a, S> {
    /// `None` unless the route buffers responses.
    #[inline]
    pub(super) fn new(context: &'a RequestContext<'a>) -> Option<Box<Self>> {
        (context.route.limits.buffering.response > 0 && !context.is_grpc).then(|| {
            Box::new(Self {
                context,
                sink: Cell::new(None),
                queue: RefCell::default(),
            })
        })
    }

    /// Streams keep their back-pressure: they do not end, so a buffer would only make them stale.
    fn applies_to(&self, head: &ResponseHead, framing: Framing) -> bool {
        let starts_with = |name: &str, prefix: &[u8]| {
            let start = head
                .headers
                .get(name)
                .and_then(|it| it.as_bytes().get(..prefix.len()));
            start.is_some_and(|it| it.eq_ignore_ascii_case(prefix))
        };
        framing != Framing::Empty
            && self.context.upload.is_complete()
            && !starts_with(header::CONTENT_TYPE.as_str(), b"text/event-stream")
            && !starts_with("x-accel-buffering", b"no")
    }

    /// Queues a prefix of `data`, and returns its length.
    fn poll_push(&self, cx: &Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let queue = &mut *self.queue.borrow_mut();
        if queue.is_delivered.is_some() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let spare = |block: &Block| block.data.capacity() - block.data.len();
        if queue.blocks.back().is_none_or(|it| spare(it) == 0) {
            let Some(block) = self.allocate(queue, data.len()) else {
                queue.blocked = Some(cx.waker().clone());
                return Poll::Pending;
            };
            queue.blocks.push_back(block);
        }
        let block = queue.blocks.back_mut().expect("an empty queue got a block");
        let count = spare(block).min(data.len());
        block.data.extend_from_slice(&data[..count]);
        queue.bytes += count;
        Poll::Ready(Ok(count))
    }

    /// An empty queue always gets a block, so a response keeps moving at any limit. The queue grows
    /// only while the client is behind.
    fn allocate(&self, queue: &mut Queue, bytes: usize) -> Option<Block> {
        let (context, bytes) = (self.context, bytes.clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX));
        let mut reservation = None;
        if !queue.blocks.is_empty() {
            if !queue.is_writing || queue.bytes >= context.route.limits.buffering.response {
                return None;
            }
            let memory = &context.worker().buffers;
            let limit = context.routing.config.defaults.max_buffer_bytes;
            reservation = memory.reserve(BufferKind::Response, bytes, limit);
            if reservation.is_none() {
                if !std::mem::replace(&mut queue.has_overflowed, true) {
                    memory.count_overflow(BufferKind::Response);
                }
                return None;
            }
        }
        Some(Block {
            data: Vec::with_capacity(bytes),
            _reservation: reservation,
        })
    }

    /// Sends the response to the client. New data does not wake this future, so the caller must
    /// poll it after each poll of the exchange.
    pub(super) async fn deliver(&self) {
        let mut sink = poll_fn(|_| self.sink.take().map_or(Poll::Pending, Poll::Ready)).await;
        let is_delivered = self.write_all(&mut sink).await.is_ok();
        self.queue.borrow_mut().is_delivered = Some(is_delivered);
        if !is_delivered {
            // Have the exchange polled again, so that it sees the failure.
            tokio::task::yield_now().await;
        }
    }

    async fn write_all(&self, sink: &mut S) -> io::Result<()> {
        loop {
            let (block, is_ended, is_last) = {
                let mut queue = self.queue.borrow_mut();
                queue.is_writing = true;
                let block = queue.pop();
                let is_last = queue.is_ended && queue.bytes == 0 && queue.trailers.is_none();
                (block, queue.is_ended, is_last)
            };
            match block {
                Some(block) => {
                    sink.send(&block.data, is_last).await?;
                    self.context.upload.progress.mark();
                }
                None if is_ended => break,
                None => {
                    sink.flush().await?;
                    poll_fn(|cx| self.poll_data(cx, sink)).await?;
                }
            }
        }
        let trailers = self.queue.borrow_mut().trailers.take();
        sink.finish(trailers).await
    }

    fn poll_data(&self, cx: &mut Context<'_>, sink: &mut S) -> Poll<io::Result<()>> {
        let mut queue = self.queue.borrow_mut();
        queue.is_writing = false;
        if queue.is_ended || queue.bytes > 0 {
            return Poll::Ready(Ok(()));
        }
        ready!(sink.poll_closed(cx));
        Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
    }

    /// Completes `delivery` after the exchange, unless that has failed. The upstream has finished,
    /// so the route's timeout no longer applies.
    pub(super) async fn finish(
        &self,
        delivery: Pin<&mut impl Future<Output = ()>>,
        timer: &mut Timer,
        record: &mut RequestRecord<'_>,
    ) {
        if !self.queue.borrow().is_ended {
            return;
        }
        record.ended = None;
        let mut timeout = None;
        if self.queue.borrow().is_delivered.is_none() {
            self.context.upload.progress.mark();
            let deadline = || self.context.deadlines.tunnel();
            timeout = within(timer, deadline, delivery).await.err();
        }
        match timeout.map(describe_body_timeout) {
            Some((flag, details)) => record.fail(flag, details),
            None if self.queue.borrow().is_delivered == Some(true) => return,
            None => record.fail_with_disconnect(),
        }
        (record.is_truncated, record.connection) = (true, ConnectionOption::Close);
    }
}

/// Diverts the response to the request's buffer, if it has one. Every request uses this writer, so
/// that the forwarding code is compiled only once per protocol.
pub(super) struct BufferingWriter<'b, 'c, W: ResponseWriter> {
    /// Taken by the response.
    pub(super) writer: Option<&'c mut W>,
    pub(super) buffer: Option<&'b ResponseBuffer<'b, W::Body<'c>>>,
}

const ONE_RESPONSE: &str = "nothing follows the final response";

impl<'b, 'c, W: ResponseWriter> ResponseWriter for BufferingWriter<'b, 'c, W> {
    type Body<'a>
        = Sink<'b, W::Body<'c>>
    where
        Self: 'a;

    async fn send_continue(&mut self) -> io::Result<()> {
        let writer = self.writer.as_mut().expect(ONE_RESPONSE);
        writer.send_continue().await
    }

    async fn send_interim(&mut self, head: &ResponseHead) -> io::Result<()> {
        let writer = self.writer.as_mut().expect(ONE_RESPONSE);
        writer.send_interim(head).await
    }

    #[inline]
    fn start_response(
        &mut self,
        request: &RequestHead,
        head: &mut ResponseHead,
        options: ResponseOptions<'_>,
    ) -> Self::Body<'_> {
        let buffer = self
            .buffer
            .filter(|it| it.applies_to(head, options.framing));
        let writer = self.writer.take().expect(ONE_RESPONSE);
        let sink = writer.start_response(request, head, options);
        let Some(buffer) = buffer else {
            return Sink::Direct(sink);
        };
        buffer.sink.set(Some(sink));
        Sink::Buffered(buffer)
    }

    fn start_tunnel(&mut self, head: &ResponseHead, upgrade: Upgrade<'_>) -> Self::Body<'_> {
        let writer = self.writer.take().expect(ONE_RESPONSE);
        Sink::Direct(writer.start_tunnel(head, upgrade))
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let writer = self.writer.as_mut();
        writer.map_or(Poll::Pending, |it| it.poll_disconnect(cx))
    }
}

/// Where the exchange writes a response body.
pub(super) enum Sink<'b, S> {
    Direct(S),
    Buffered(&'b ResponseBuffer<'b, S>),
}

impl<S: BodySink> BodySink for Sink<'_, S> {
    async fn send(&mut self, mut data: &[u8], last: bool) -> io::Result<()> {
        let buffer = match self {
            Self::Direct(sink) => return sink.send(data, last).await,
            Self::Buffered(buffer) => buffer,
        };
        while !data.is_empty() {
            let count = poll_fn(|cx| buffer.poll_push(cx, data)).await?;
            data = &data[count..];
        }
        Ok(())
    }

    async fn forward(&mut self, body: &mut impl BodySource, count: usize) -> io::Result<()> {
        if let Self::Direct(sink) = self {
            return sink.forward(body, count).await;
        }
        self.send(body.data(count), false).await?;
        body.consume(count);
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Direct(sink) => sink.flush().await,
            Self::Buffered(_) => Ok(()),
        }
    }

    async fn finish(&mut self, trailers: Option<HeaderList>) -> io::Result<()> {
        match self {
            Self::Direct(sink) => sink.finish(trailers).await,
            Self::Buffered(buffer) => {
                let mut queue = buffer.queue.borrow_mut();
                (queue.is_ended, queue.trailers) = (true, trailers);
                Ok(())
            }
        }
    }

    async fn drain(&mut self) {
        if let Self::Direct(sink) = self {
            sink.drain().await;
        }
    }

    fn upgrade(&mut self) {
        if let Self::Direct(sink) = self {
            sink.upgrade();
        }
    }

    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::Direct(sink) => sink.poll_closed(cx),
            Self::Buffered(buffer) if buffer.queue.borrow().is_delivered.is_some() => {
                Poll::Ready(())
            }
            Self::Buffered(_) => Poll::Pending,
        }
    }
}
