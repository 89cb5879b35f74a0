//! The handle of one stream.

use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, StatusCode};

use crate::error::{Reason, StreamError};
use crate::hpack::FieldWriter;
use crate::message::Response;
use crate::state::Shared;

/// A stream. Clone it to read and write independently.
///
/// What has arrived can be read even after the stream has failed. Dropping the last clone resets
/// the stream, but first delivers a response that has been written to its end.
#[derive(Debug)]
pub struct Stream {
    state: Shared,
    key: usize,
}

impl Stream {
    /// Takes over the handle that a new stream starts with.
    pub(crate) fn new(state: Shared, key: usize) -> Self {
        Self { state, key }
    }

    /// The next response head, interim or final. Call it only until the final one.
    pub fn poll_response(&self, cx: &Context<'_>) -> Poll<Result<Response, StreamError>> {
        let stream = &mut self.state.borrow_mut().streams[self.key];
        match (stream.inbound.take_response(), stream.error) {
            (Some(response), _) => Poll::Ready(Ok(response)),
            (None, Some(error)) => Poll::Ready(Err(error)),
            (None, None) => stream.inbound.wakeup.wait(cx),
        }
    }

    /// The next data of the body, which is never empty; `None` at its end. It counts against the
    /// peer's window until it is [released](Self::release).
    pub fn poll_data(&self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        match self.try_data() {
            Poll::Pending => self.state.borrow_mut().streams[self.key]
                .inbound
                .wakeup
                .wait(cx),
            ready => ready,
        }
    }

    /// Like [`Self::poll_data`], but registers no waker.
    pub fn try_data(&self) -> Poll<Result<Option<Bytes>, StreamError>> {
        let stream = &mut self.state.borrow_mut().streams[self.key];
        match (stream.inbound.take_data(), stream.error) {
            (Some(data), _) => Poll::Ready(Ok(Some(data))),
            _ if stream.inbound.is_ended() => Poll::Ready(Ok(None)),
            (None, Some(error)) => Poll::Ready(Err(error)),
            (None, None) => Poll::Pending,
        }
    }

    /// Lets the peer send `count` more bytes.
    pub fn release(&self, count: usize) {
        self.state.borrow_mut().release(self.key, count);
    }

    /// The trailers, once the body has ended.
    pub fn take_trailers(&self) -> Option<HeaderMap> {
        self.state.borrow_mut().streams[self.key]
            .inbound
            .trailers
            .take()
    }

    /// Whether the peer's head ended the stream. Unlike [`Self::is_end_stream`], this does not depend
    /// on how soon an empty body follows.
    pub fn ended_with_head(&self) -> bool {
        self.state.borrow().streams[self.key]
            .inbound
            .ended_with_head
    }

    /// Whether nothing more can be read: neither data nor trailers.
    pub fn is_end_stream(&self) -> bool {
        self.state.borrow().streams[self.key].inbound.is_exhausted()
    }

    /// Sends a response head, interim or final, whose regular fields `write` adds.
    pub fn send_response(
        &self,
        status: StatusCode,
        end_stream: bool,
        write: impl FnOnce(&mut FieldWriter<'_>),
    ) -> Result<(), StreamError> {
        self.state
            .borrow_mut()
            .send_response(self.key, status, end_stream, write)
    }

    /// Sends as much of `data` as flow control allows, and returns that count. `end_stream` takes
    /// effect only if that is all of it.
    pub fn poll_send(
        &self,
        cx: &Context<'_>,
        data: &[u8],
        end_stream: bool,
    ) -> Poll<Result<usize, StreamError>> {
        let mut state = self.state.borrow_mut();
        state.check_writable(self.key)?;
        let outbound = &mut state.streams[self.key].outbound;
        let count = data.len().min(outbound.capacity());
        if count == 0 && !data.is_empty() {
            return outbound.on_capacity.wait(cx);
        }
        state.send_data(self.key, &data[..count], end_stream && count == data.len());
        Poll::Ready(Ok(count))
    }

    /// Ends the body, with these trailers if there are any.
    pub fn finish(&self, trailers: Option<HeaderMap>) -> Result<(), StreamError> {
        let mut state = self.state.borrow_mut();
        state.check_writable(self.key)?;
        match trailers {
            Some(trailers) if !trailers.is_empty() => state.send_trailers(self.key, trailers),
            _ => state.send_data(self.key, &[], true),
        }
        Ok(())
    }

    /// Aborts both directions, and discards unsent data. It has no effect on a closed stream.
    pub fn reset(&self, reason: Reason) {
        self.state
            .borrow_mut()
            .reset(self.key, reason, StreamError::Closed);
    }

    /// Why the stream has ended early.
    pub fn error(&self) -> Option<StreamError> {
        self.state.borrow().streams[self.key].error
    }

    /// Ready when the stream ends early.
    pub fn poll_error(&self, cx: &Context<'_>) -> Poll<StreamError> {
        let stream = &mut self.state.borrow_mut().streams[self.key];
        match stream.error {
            Some(error) => Poll::Ready(error),
            None => stream.outbound.on_error.wait(cx),
        }
    }
}

impl Clone for Stream {
    fn clone(&self) -> Self {
        self.state.borrow_mut().streams[self.key].handles += 1;
        Self::new(self.state.clone(), self.key)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.state.borrow_mut().drop_handle(self.key);
    }
}
