//! The receiving halves of a connection's streams, kept where the connection's task can reach them.
//!
//! Flow control limits the bytes that wait for a stalled reader, but not the frames: in `h2`'s
//! queue a frame of one byte takes hundreds. So after each batch of frames, unread data is copied
//! into one buffer per stream. The window is released only when the reader consumes the data, so
//! the peer feels the same back-pressure. A reader that keeps up gets `h2`'s buffers without a
//! copy.

use std::cell::{RefCell, RefMut};
use std::mem;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use h2::client::ResponseFuture;
use http::{HeaderMap, Response};
use slab::Slab;

use super::Guard;
use crate::protocol::http2::fields::list_size;

/// A backlog is handed out in pieces of this size, so that its window is released gradually.
const PIECE_BYTES: usize = 16 * 1024;

/// The streams of one connection.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    bodies: RefCell<Slab<BodyState>>,
    responses: RefCell<Slab<ResponseState>>,
}

#[derive(Debug)]
struct BodyState {
    stream: RecvStream,
    /// Data that precedes whatever `stream` has.
    backlog: BytesMut,
    /// Bytes taken from `stream` whose window is not released yet.
    taken: usize,
}

#[derive(Debug)]
struct ResponseState {
    future: ResponseFuture,
    /// The reader is busy with an interim response, which can stall, and is not polling `future`.
    is_unattended: bool,
    /// The final response, if it arrived in that time.
    arrived: Option<Result<Response<Body>, h2::Error>>,
}

impl Inbox {
    /// Empties `h2`'s queues.
    pub(super) fn compact(&self, guard: &Rc<Guard>) {
        let cx = &mut Context::from_waker(Waker::noop());
        for (_, response) in self.responses.borrow_mut().iter_mut() {
            // This discards further interim responses, which a stalled client can do without.
            if response.is_unattended
                && let Poll::Ready(arrived) = poll_final(&mut response.future, cx, guard)
            {
                response.arrived = Some(arrived);
                response.is_unattended = false;
            }
        }
        for (_, body) in self.bodies.borrow_mut().iter_mut() {
            // Polling an empty queue would replace the reader's waker.
            let received = body.stream.flow_control().used_capacity();
            while body.taken < received
                && let Poll::Ready(Some(Ok(data))) = body.stream.poll_data(cx)
            {
                body.taken += data.len();
                body.backlog.extend_from_slice(&data);
            }
        }
    }
}

fn poll_final(
    future: &mut ResponseFuture,
    cx: &mut Context<'_>,
    guard: &Rc<Guard>,
) -> Poll<Result<Response<Body>, h2::Error>> {
    let response = Pin::new(future).poll(cx);
    response.map_ok(|response| response.map(|stream| Body::new(guard.clone(), stream)))
}

/// A body that arrives on a stream.
#[derive(Debug)]
pub(crate) struct Body {
    guard: Rc<Guard>,
    key: usize,
}

impl Body {
    pub(crate) fn new(guard: Rc<Guard>, stream: RecvStream) -> Self {
        let key = guard.inbox.bodies.borrow_mut().insert(BodyState {
            stream,
            backlog: BytesMut::new(),
            taken: 0,
        });
        Self { guard, key }
    }

    fn state(&self) -> RefMut<'_, BodyState> {
        let bodies = self.guard.inbox.bodies.borrow_mut();
        RefMut::map(bodies, |bodies| &mut bodies[self.key])
    }

    /// Whether nothing more follows, not even trailers.
    pub(crate) fn is_end_stream(&self) -> bool {
        let state = self.state();
        state.backlog.is_empty() && state.stream.is_end_stream()
    }

    /// The next data; `None` at its end.
    pub(crate) fn poll_data(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let mut state = self.state();
        let piece = match state.backlog.len() {
            0 => {
                let data = ready!(state.stream.poll_data(cx));
                if let Some(Ok(data)) = &data {
                    state.taken += data.len();
                }
                return Poll::Ready(data);
            }
            1..=PIECE_BYTES => mem::take(&mut state.backlog),
            _ => state.backlog.split_to(PIECE_BYTES),
        };
        Poll::Ready(Some(Ok(piece.freeze())))
    }

    /// The trailers, once the data has ended.
    pub(crate) fn poll_trailers(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<HeaderMap>, h2::Error>> {
        self.state().stream.poll_trailers(cx)
    }

    /// Whether the stream's trailers exceed the limit, in which case some may be missing.
    pub(crate) fn is_oversize(&self, trailers: &HeaderMap) -> bool {
        let stream = || self.state().stream.stream_id().as_u32();
        list_size(trailers) > self.guard.head_bytes_max()
            || self.guard.observer.borrow().had_oversize_block(stream)
    }

    /// Lets the peer send `count` more bytes.
    pub(crate) fn release(&self, count: usize) {
        let mut state = self.state();
        if state.stream.flow_control().release_capacity(count).is_ok() {
            state.taken -= count;
        }
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        self.guard.inbox.bodies.borrow_mut().remove(self.key);
    }
}

/// A response that is awaited on a stream.
#[derive(Debug)]
pub(crate) struct PendingResponse {
    guard: Rc<Guard>,
    key: usize,
}

impl PendingResponse {
    pub(crate) fn new(guard: Rc<Guard>, future: ResponseFuture) -> Self {
        let key = guard.inbox.responses.borrow_mut().insert(ResponseState {
            future,
            is_unattended: false,
            arrived: None,
        });
        Self { guard, key }
    }

    /// The next response: an interim one, or the final one with its body, which is the last.
    pub(crate) fn poll_next(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Response<Option<Body>>, h2::Error>> {
        let state = &mut self.guard.inbox.responses.borrow_mut()[self.key];
        state.is_unattended = false;
        let response = match state.arrived.take() {
            Some(response) => response,
            None => {
                if let Some(interim) = ready!(state.future.poll_informational(cx)) {
                    state.is_unattended = interim.is_ok();
                    return Poll::Ready(interim.map(|interim| interim.map(|()| None)));
                }
                ready!(poll_final(&mut state.future, cx, &self.guard))
            }
        };
        Poll::Ready(response.map(|response| response.map(Some)))
    }

    /// Whether a head of this stream was above the limit on the wire.
    pub(crate) fn had_oversize_block(&self) -> bool {
        let responses = &self.guard.inbox.responses;
        let stream = || responses.borrow()[self.key].future.stream_id().as_u32();
        self.guard.observer.borrow().had_oversize_block(stream)
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        self.guard.inbox.responses.borrow_mut().remove(self.key);
    }
}

#[cfg(test)]
mod tests;
