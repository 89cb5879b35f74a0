//! Body wrappers that count messages and record the final status of a call.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status};

use super::{Method, Traffic};
use crate::framing::MessageScanner;
use crate::headers::header;

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// A call in flight. It is counted as handled when this is dropped.
pub(super) struct Handling {
    method: Arc<Method>,
    started: Instant,
    code: Code,
}

impl Handling {
    pub(super) fn start(method: Arc<Method>) -> Self {
        method.started.fetch_add(1, Ordering::Relaxed);
        Self {
            method,
            started: Instant::now(),
            // If no status is ever sent, the client cancelled the call.
            code: Code::Cancelled,
        }
    }
}

impl Drop for Handling {
    fn drop(&mut self) {
        self.method.finish(self.code, self.started.elapsed());
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    let code = header(headers, "grpc-status")?;
    Some(Code::from_bytes(code.as_bytes()))
}

impl Traffic {
    fn count(&self, message: &mut MessageScanner, data: &[u8]) {
        let completed = message.feed(data);
        self.messages
            .fetch_add(completed.messages, Ordering::Relaxed);
        self.bytes.fetch_add(completed.bytes, Ordering::Relaxed);
    }
}

pub(super) struct CountedRequest {
    body: Body,
    message: MessageScanner,
    method: Arc<Method>,
}

impl CountedRequest {
    pub(super) fn wrap(body: Body, method: Arc<Method>) -> Body {
        Body::new(Self {
            body,
            message: MessageScanner::default(),
            method,
        })
    }
}

impl http_body::Body for CountedRequest {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            this.method.received.count(&mut this.message, data);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

pub(super) struct CountedResponse {
    body: Body,
    message: MessageScanner,
    handling: Handling,
}

impl CountedResponse {
    pub(super) fn wrap(response: Response<Body>, mut handling: Handling) -> Response<Body> {
        if let Some(code) = code_in(response.headers()) {
            handling.code = code;
            return response;
        }
        response.map(|body| {
            Body::new(Self {
                body,
                message: MessageScanner::default(),
                handling,
            })
        })
    }
}

impl http_body::Body for CountedResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        let handling = &mut this.handling;
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    handling.method.sent.count(&mut this.message, data);
                } else if let Some(trailers) = frame.trailers_ref() {
                    handling.code = code_in(trailers).unwrap_or(Code::Unknown);
                }
            }
            Some(Err(status)) => handling.code = status.code(),
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
