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
use crate::framing::{MessageScanner, boxed};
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

    /// Records `code`, which is that of the status in `headers`.
    fn end(&mut self, code: Code, headers: &HeaderMap) {
        self.code = code;
        if code == Code::ResourceExhausted
            && let Some(status) = Status::from_header_map(headers)
        {
            self.fail(&status);
        }
    }

    fn fail(&mut self, status: &Status) {
        self.code = status.code();
        self.method.count_overload(status);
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
        boxed(Self {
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
            handling.end(code, response.headers());
            return response;
        }
        response.map(|body| {
            boxed(Self {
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
                    handling.end(code_in(trailers).unwrap_or(Code::Unknown), trailers);
                }
            }
            Some(Err(status)) => handling.fail(status),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{CallMetrics, MethodInfo};

    #[test]
    fn an_overload_is_a_failure_and_a_refusal_at_a_limit_is_not() {
        let busy = Status::resource_exhausted("server: too busy");
        let put = MethodInfo {
            service: "KV".to_owned(),
            name: "Put".to_owned(),
            client_streams: false,
            server_streams: false,
        };
        let metrics = CallMetrics::new([put], &busy);
        let respond = |status: Status| {
            let handling = Handling::start(Arc::clone(&metrics.0.in_order[0]));
            drop(CountedResponse::wrap(status.into_http(), handling));
            metrics.unary_totals()
        };
        assert_eq!(respond(Status::resource_exhausted("no space")), (1, 0));
        assert_eq!(respond(busy), (2, 1));
        assert_eq!(respond(Status::unavailable("no leader")), (3, 2));
    }
}
