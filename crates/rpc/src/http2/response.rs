//! Runs one call, from its request to the last frame of its response.
//!
//! Applies back-pressure: the response body is not polled far ahead of what the client has read.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http_body::Body as _;
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderMap, header};

use crate::memory::backlog::BacklogGuard;
use crate::service::{Call, Handler};

/// What a stream may queue before it checks that its client keeps up. Not checking for each frame
/// matters: h2 wakes a stream that reserves capacity, even if it is granted at once.
const UNCHECKED_BYTES_MAX: usize = 32 << 10;
/// The overhead of a frame queued in h2, or of a field in a header map.
const ENTRY_BYTES: usize = 256;
/// Larger metadata counts towards the port's memory limit while its call lasts.
const COUNTED_METADATA_BYTES: usize = 16 << 10;

/// How a call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The response was started.
    Responded,
    /// The client reset the stream before the response started.
    Cancelled,
}

/// Runs `call` until its response is sent or its stream is reset.
pub(super) async fn respond(
    handler: Arc<dyn Handler>,
    call: Call,
    mut reply: SendResponse<Bytes>,
) -> Outcome {
    let _metadata = count_metadata(call.headers());
    let mut responding = handler.handle(call);
    let response = poll_fn(|context| match responding.as_mut().poll(context) {
        Poll::Ready(response) => Poll::Ready(Some(response)),
        Poll::Pending => reply.poll_reset(context).map(|_| None),
    });
    let Some(response) = response.await else {
        return Outcome::Cancelled;
    };
    drop(responding);
    match ResponseSender::start(response, &mut reply) {
        Ok(Some(mut sending)) => {
            if poll_fn(|context| sending.poll(context)).await.is_err() {
                sending.stream.send_reset(Reason::INTERNAL_ERROR);
            }
        }
        Ok(None) => {}
        Err(_) => {
            reply.send_reset(Reason::INTERNAL_ERROR);
            return Outcome::Cancelled;
        }
    }
    Outcome::Responded
}

fn count_metadata(headers: &HeaderMap) -> Option<BacklogGuard> {
    let sizes = headers.iter();
    let sizes = sizes.map(|(name, value)| name.as_str().len() + value.len() + ENTRY_BYTES);
    let bytes = sizes.sum();
    (bytes > COUNTED_METADATA_BYTES).then(|| BacklogGuard::charge(bytes))?
}

/// Writes a response body to its stream.
struct ResponseSender {
    body: Body,
    stream: SendStream<Bytes>,
    /// Data that waits for the client to read.
    blocked: Option<Bytes>,
    /// Queued since the client was last seen to keep up.
    unchecked_bytes: usize,
}

impl ResponseSender {
    /// Sends the response headers. Returns `None` if the response has no body.
    fn start(
        response: http::Response<Body>,
        reply: &mut SendResponse<Bytes>,
    ) -> Result<Option<Self>, h2::Error> {
        let (mut head, body) = response.into_parts();
        let is_empty = body.is_end_stream();
        if let Some(length) = body.size_hint().exact().filter(|_| !is_empty) {
            let entry = head.headers.entry(header::CONTENT_LENGTH);
            entry.or_insert_with(|| length.into());
        }
        let stream = reply.send_response(http::Response::from_parts(head, ()), is_empty)?;
        Ok((!is_empty).then(|| Self {
            body,
            stream,
            blocked: None,
            unchecked_bytes: 0,
        }))
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        if self.stream.poll_reset(context)?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        loop {
            if self.blocked.is_some() {
                ready!(self.poll_client_keeps_up(context))?;
            }
            if let Some(data) = self.blocked.take() {
                let is_last = self.body.is_end_stream();
                self.unchecked_bytes += data.len() + ENTRY_BYTES;
                self.stream.send_data(data, is_last)?;
                if is_last {
                    return Poll::Ready(Ok(()));
                }
            }
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                Some(Err(_)) => return Poll::Ready(Err(Reason::INTERNAL_ERROR.into())),
                None => return Poll::Ready(self.stream.send_data(Bytes::new(), true)),
            };
            match frame.into_data().map_err(http_body::Frame::into_trailers) {
                Ok(data) => self.blocked = Some(data).filter(|data| !data.is_empty()),
                Err(Ok(trailers)) => return Poll::Ready(self.stream.send_trailers(trailers)),
                Err(Err(_unknown)) => {}
            }
        }
    }

    /// Ready when the client's window covers all that is queued, and little of it is unwritten.
    fn poll_client_keeps_up(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        if self.unchecked_bytes < UNCHECKED_BYTES_MAX {
            return Poll::Ready(Ok(()));
        }
        self.stream.reserve_capacity(1);
        while self.stream.capacity() == 0 {
            let granted = ready!(self.stream.poll_capacity(context));
            granted.ok_or(Reason::STREAM_CLOSED)??;
        }
        self.unchecked_bytes = 0;
        Poll::Ready(Ok(()))
    }
}
