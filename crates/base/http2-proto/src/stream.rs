//! The handle of one stream.

use std::borrow::Cow;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::StatusCode;
use http_head::HeaderList;

use crate::error::{Reason, StreamError};
use crate::hpack::FieldWriter;
use crate::message::Response;
use crate::sharing::{OneThread, Sharing};

/// A stream. Clone it to read and write independently.
///
/// What has arrived can be read even after the stream has failed. Dropping the last clone resets
/// the stream, but first delivers a response that has been written to its end.
#[derive(Debug)]
pub struct Stream<S: Sharing = OneThread> {
    shared: S,
    key: usize,
}

impl<S: Sharing> Stream<S> {
    /// Takes over the handle that a new stream starts with.
    pub(crate) fn new(shared: S, key: usize) -> Self {
        Self { shared, key }
    }

    /// The next response head, interim or final. Call it only until the final one.
    #[inline(always)]
    pub fn poll_response(&self, cx: &Context<'_>) -> Poll<Result<Response, StreamError>> {
        let stream = &mut self.shared.state().streams[self.key];
        match (stream.inbound.take_response(), stream.error) {
            (Some(response), _) => Poll::Ready(Ok(response)),
            (None, Some(error)) => Poll::Ready(Err(error)),
            (None, None) => stream.inbound.wakeup.wait(cx),
        }
    }

    /// The next data of the body, which is never empty; `None` at its end. It counts against the
    /// peer's window until it is [released](Self::release).
    pub fn poll_data(&self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        let stream = &mut self.shared.state().streams[self.key];
        match stream.next_data() {
            Poll::Pending => stream.inbound.wakeup.wait(cx),
            ready => ready,
        }
    }

    /// Like [`Self::poll_data`], but registers no waker.
    pub fn try_data(&self) -> Poll<Result<Option<Bytes>, StreamError>> {
        self.shared.state().streams[self.key].next_data()
    }

    /// Lets the peer send `count` more bytes.
    pub fn release(&self, count: usize) {
        self.shared.state().release(self.key, count);
    }

    /// The trailers, once the body has ended.
    pub fn take_trailers(&self) -> Option<HeaderList> {
        self.shared.state().streams[self.key]
            .inbound
            .take_trailers()
    }

    /// Whether the peer's head ended the stream. Unlike [`Self::is_end_stream`], this does not depend
    /// on how soon an empty body follows.
    pub fn ended_with_head(&self) -> bool {
        self.shared.state().streams[self.key]
            .inbound
            .ended_with_head
    }

    /// Whether nothing more can be read: neither data nor trailers.
    pub fn is_end_stream(&self) -> bool {
        self.shared.state().streams[self.key].inbound.is_exhausted()
    }

    /// Sends a response head, interim or final, whose regular fields `write` adds.
    pub fn send_response(
        &self,
        status: StatusCode,
        end_stream: bool,
        write: impl FnOnce(&mut FieldWriter<'_>),
    ) -> Result<(), StreamError> {
        self.shared
            .state()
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
        let mut state = self.shared.state();
        state.check_writable(self.key)?;
        let outbound = &mut state.streams[self.key].outbound;
        let count = data.len().min(outbound.capacity());
        if count == 0 && !data.is_empty() {
            return outbound.on_capacity.wait(cx);
        }
        state.send_data(self.key, &data[..count], end_stream && count == data.len());
        Poll::Ready(Ok(count))
    }

    /// Ready when the stream holds none of the data that was sent.
    pub fn poll_drained(&self, cx: &Context<'_>) -> Poll<()> {
        let outbound = &mut self.shared.state().streams[self.key].outbound;
        match outbound.is_drained() {
            true => Poll::Ready(()),
            false => outbound.on_capacity.wait(cx),
        }
    }

    /// Ends the body, with these trailers if there are any.
    pub fn finish(&self, trailers: Option<HeaderList>) -> Result<(), StreamError> {
        self.end(trailers.map(Cow::Owned))
    }

    /// Like [`Self::finish`], but copies the trailers only if they have to wait.
    pub fn finish_with(&self, trailers: &HeaderList) -> Result<(), StreamError> {
        self.end(Some(Cow::Borrowed(trailers)))
    }

    fn end(&self, trailers: Option<Cow<'_, HeaderList>>) -> Result<(), StreamError> {
        let mut state = self.shared.state();
        state.check_writable(self.key)?;
        match trailers {
            Some(trailers) if !trailers.is_empty() => state.send_trailers(self.key, trailers),
            _ => state.send_data(self.key, &[], true),
        }
        Ok(())
    }

    /// Aborts both directions, and discards unsent data. It has no effect on a closed stream.
    pub fn reset(&self, reason: Reason) {
        self.shared
            .state()
            .reset(self.key, reason, StreamError::Closed);
    }

    /// Why the stream has ended early.
    pub fn error(&self) -> Option<StreamError> {
        self.shared.state().streams[self.key].error
    }

    /// Ready when the stream ends early.
    pub fn poll_error(&self, cx: &Context<'_>) -> Poll<StreamError> {
        let stream = &mut self.shared.state().streams[self.key];
        match stream.error {
            Some(error) => Poll::Ready(error),
            None => stream.outbound.on_error.wait(cx),
        }
    }
}

impl<S: Sharing> Clone for Stream<S> {
    fn clone(&self) -> Self {
        self.shared.state().streams[self.key].handles += 1;
        Self::new(self.shared.clone(), self.key)
    }
}

impl<S: Sharing> Drop for Stream<S> {
    fn drop(&mut self) {
        self.shared.state().drop_handle(self.key);
    }
}
