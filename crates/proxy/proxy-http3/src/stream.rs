//! The handle of one request stream.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::StatusCode;
use http_head::HeaderList;
use http2_proto::{FieldWriter, Reason, StreamError};

use crate::error::code_for;
use crate::state::State;

/// A request stream. Its clones must be polled with one waker, in the task of their connection.
///
/// Dropping the last clone resets the stream, unless the response has been written to its end.
#[derive(Debug)]
pub struct Stream {
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) key: usize,
}

impl Stream {
    /// The next data of the body, which is never empty; `None` at its end.
    pub fn poll_data(&self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        match self.try_data() {
            Poll::Pending => self.wait(cx),
            ready => ready,
        }
    }

    /// Like [`Self::poll_data`], but registers no waker.
    pub fn try_data(&self) -> Poll<Result<Option<Bytes>, StreamError>> {
        let mut state = self.state.borrow_mut();
        let stream = &mut state.streams[self.key];
        match (stream.inbound.data.take(), stream.error) {
            (Some(data), _) => {
                state.read(self.key);
                Poll::Ready(Ok(Some(data)))
            }
            _ if stream.inbound.is_ended() => Poll::Ready(Ok(None)),
            (None, Some(error)) => Poll::Ready(Err(error)),
            (None, None) => Poll::Pending,
        }
    }

    /// The trailers, once the body has ended.
    pub fn take_trailers(&self) -> Option<HeaderList> {
        let stream = &mut self.state.borrow_mut().streams[self.key];
        stream.inbound.trailers.take()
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
        let mut state = self.state.borrow_mut();
        let outbound = state.outbound(self.key)?;
        outbound.add_headers(|fields| {
            fields.add_pseudo(":status", status.as_str());
            write(fields);
        });
        outbound.is_ended = end_stream;
        Ok(())
    }

    /// Sends a prefix of `data`, and returns its length. `end_stream` takes effect only if that is
    /// all of it.
    pub fn poll_send(
        &self,
        cx: &Context<'_>,
        data: &[u8],
        end_stream: bool,
    ) -> Poll<Result<usize, StreamError>> {
        let mut state = self.state.borrow_mut();
        let outbound = state.outbound(self.key)?;
        let count = data.len().min(outbound.capacity());
        if count == 0 && !data.is_empty() {
            return state.streams[self.key].wakeup.wait(cx);
        }
        outbound.add_data(&data[..count]);
        outbound.is_ended = end_stream && count == data.len();
        Poll::Ready(Ok(count))
    }

    /// Ends the body, with these trailers if there are any.
    pub fn finish(&self, trailers: Option<HeaderList>) -> Result<(), StreamError> {
        let mut state = self.state.borrow_mut();
        let outbound = state.outbound(self.key)?;
        if let Some(trailers) = trailers.filter(|it| !it.is_empty()) {
            outbound.add_headers(|fields| fields.forward_all(&trailers));
        }
        outbound.is_ended = true;
        Ok(())
    }

    /// Aborts the request, and the response unless it is complete.
    pub fn reset(&self, reason: Reason) {
        let mut state = self.state.borrow_mut();
        state.abort(self.key, code_for(reason), StreamError::Closed);
    }

    /// Why the stream has ended early.
    pub fn error(&self) -> Option<StreamError> {
        self.state.borrow().streams[self.key].error
    }

    /// Ready when the stream ends early.
    pub fn poll_error(&self, cx: &Context<'_>) -> Poll<StreamError> {
        self.error().map_or_else(|| self.wait(cx), Poll::Ready)
    }

    fn wait<T>(&self, cx: &Context<'_>) -> Poll<T> {
        self.state.borrow_mut().streams[self.key].wakeup.wait(cx)
    }
}

impl Clone for Stream {
    fn clone(&self) -> Self {
        self.state.borrow_mut().streams[self.key].handles += 1;
        Self {
            state: self.state.clone(),
            key: self.key,
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // After a panic the state may be inconsistent, and a second one would end the process.
        if !std::thread::panicking() {
            self.state.borrow_mut().drop_handle(self.key);
        }
    }
}
