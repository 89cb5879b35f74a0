//! Cancels a relayed response when its service leaves too many of them unread.
//!
//! Each holds a stream window of the node's memory. An unread body is not polled, so a task watches it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::body::Body;

/// A response is unread once its client has not asked for more during one whole interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// hyper keeps the last frame of a cancelled response, so larger ones are copied in parts.
const FRAME_BYTES_MAX: usize = 8 << 10;

/// While `body` is unread it holds one of `permits`, and fails if there is none.
pub(super) fn limited(body: Body, permits: Arc<Semaphore>) -> Body {
    let state = Arc::new(Mutex::new(State {
        body: Some(body),
        rest: Bytes::new(),
        reader: Reader::Busy,
    }));
    let watched = Arc::clone(&state);
    let task = tokio::spawn(async move {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            watched.lock().check(&permits);
        }
    });
    Body::new(Limited {
        state,
        task: task.abort_handle(),
    })
}

struct Limited {
    state: Arc<Mutex<State>>,
    task: AbortHandle,
}

struct State {
    /// `None` once it is cancelled.
    body: Option<Body>,
    /// What is left of its last frame.
    rest: Bytes,
    reader: Reader,
}

enum Reader {
    /// It has read all that has arrived.
    Waiting,
    /// It has taken a frame since the last check.
    Busy,
    Late,
    Stalled {
        _permit: OwnedSemaphorePermit,
    },
}

impl State {
    fn check(&mut self, permits: &Arc<Semaphore>) {
        match self.reader {
            Reader::Busy => self.reader = Reader::Late,
            Reader::Late if self.body.is_some() => match Arc::clone(permits).try_acquire_owned() {
                Ok(_permit) => self.reader = Reader::Stalled { _permit },
                Err(_) => (self.body, self.rest) = (None, Bytes::new()),
            },
            _ => {}
        }
    }
}

impl hyper::body::Body for Limited {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let state = &mut *self.state.lock();
        let Some(body) = &mut state.body else {
            let message = "skein: this service has too many unread responses";
            return Poll::Ready(Some(Err(Status::unavailable(message))));
        };
        if state.rest.is_empty() {
            state.reader = Reader::Waiting;
            match ready!(Pin::new(body).poll_frame(context)?).map(Frame::into_data) {
                Some(Ok(data)) => state.rest = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
        let part = Bytes::copy_from_slice(&state.rest[..state.rest.len().min(FRAME_BYTES_MAX)]);
        state.rest.advance(part.len());
        if state.rest.is_empty() {
            // Frees the allocation.
            state.rest = Bytes::new();
        }
        state.reader = Reader::Busy;
        Poll::Ready(Some(Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        let state = self.state.lock();
        state.rest.is_empty() && state.body.as_ref().is_some_and(Body::is_end_stream)
    }
}

impl Drop for Limited {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unread_responses_beyond_the_limit_are_cancelled() {
        let permits = Arc::new(Semaphore::new(1));
        let mut states = [Reader::Busy, Reader::Busy, Reader::Waiting].map(|reader| State {
            body: Some(Body::empty()),
            rest: Bytes::new(),
            reader,
        });
        for expected in [[true; 3], [true, false, true], [true, false, true]] {
            states.iter_mut().for_each(|it| it.check(&permits));
            assert_eq!(states.each_ref().map(|it| it.body.is_some()), expected);
        }
    }
}
