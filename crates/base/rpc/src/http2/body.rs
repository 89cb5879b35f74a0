//! Bodies in both directions. Flow control alone slows a sender that is faster than its reader.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http_body::{Body as _, Frame};
use http2_proto::{Reason, StreamError};
use tonic::body::Body;

use super::Stream;
use crate::headers::{OK, OK_LIST};
use crate::memory::budget::RESERVED_BYTES_MIN;

/// The next frame of the body that `stream` receives.
pub(super) fn poll_frame(
    stream: &Stream,
    context: &Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, StreamError>>> {
    Poll::Ready(match ready!(stream.poll_data(context))? {
        Some(data) => {
            stream.release(data.len());
            Some(Ok(Frame::data(data)))
        }
        None => stream.take_trailers().map(|it| {
            it.to_http()
                .map(Frame::trailers)
                .ok_or(StreamError::HeadTooLarge)
        }),
    })
}

/// Writes a body to its stream. The body is not polled far ahead of what the peer has read.
pub(super) struct BodySender {
    body: Body,
    /// Data that waits for the peer to read.
    unsent: Option<Bytes>,
    /// The data may carry a reservation, so it is kept for as long as the stream holds a copy.
    is_reserved: bool,
    /// The bytes that the stream has accepted since this was last reset.
    pub(super) sent: usize,
}

impl BodySender {
    pub(super) fn new(body: Body) -> Self {
        Self {
            body,
            unsent: None,
            is_reserved: false,
            sent: 0,
        }
    }

    /// Ready when the body is sent or the stream has failed. An error of the body resets it.
    pub(super) fn poll(&mut self, stream: &Stream, context: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(data) = &mut self.unsent {
                let is_last = self.body.is_end_stream();
                while !data.is_empty() {
                    match ready!(stream.poll_send(context, data, is_last)) {
                        Ok(count) => {
                            data.advance(count);
                            self.sent += count;
                        }
                        Err(_) => return Poll::Ready(()),
                    }
                }
                if self.is_reserved {
                    ready!(stream.poll_drained(context));
                }
                self.unsent = None;
                if is_last {
                    return Poll::Ready(());
                }
            }
            let trailers = match Pin::new(&mut self.body).poll_frame(context) {
                Poll::Pending => return stream.poll_error(context).map(drop),
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => {
                        self.is_reserved = data.len() >= RESERVED_BYTES_MIN;
                        self.unsent = Some(data).filter(|data| !data.is_empty());
                        continue;
                    }
                    Err(frame) => frame.into_trailers().ok(),
                },
                Poll::Ready(Some(Err(_))) => {
                    stream.reset(Reason::INTERNAL_ERROR);
                    return Poll::Ready(());
                }
                Poll::Ready(None) => None,
            };
            // This fails only if the stream has.
            let _ = match trailers.map(|it| OK.recycle(it)) {
                Some(None) => stream.finish_with(&OK_LIST),
                other => stream.finish(other.flatten().map(|it| it.iter().collect())),
            };
            return Poll::Ready(());
        }
    }
}
