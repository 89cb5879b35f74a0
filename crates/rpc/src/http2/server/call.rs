//! Runs one call, from its request to the last frame of its response.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use proxy_http2::{Flaw, Reason, Request, StreamError};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderMap, StatusCode, Uri, header};

use crate::http2::Stream;
use crate::http2::body::{self, BodySender};
use crate::memory::backlog::{BacklogGuard, TrackedRequestBody};
use crate::service::{Answering, Call, Handler};

/// The overhead of a field in a header map.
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

/// A call that runs until its response is sent or its stream is reset.
pub(super) struct RunningCall {
    stream: Stream,
    step: Step,
    _metadata: Option<BacklogGuard>,
}

enum Step {
    Handling(Answering),
    Sending(BodySender),
}

impl RunningCall {
    pub(super) fn start(handler: &dyn Handler, request: Request, stream: Stream) -> Self {
        let _metadata = count_metadata(&request.headers);
        let responding = match call_of(request, &stream) {
            Ok(call) => catch_unwind(AssertUnwindSafe(|| handler.handle(call))),
            Err(status) => Ok(Box::pin(std::future::ready(rejection(status))) as Answering),
        };
        let responding = responding.unwrap_or_else(|_| {
            fail_after_panic(&stream);
            Box::pin(std::future::pending())
        });
        Self {
            stream,
            step: Step::Handling(responding),
            _metadata,
        }
    }

    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<Outcome> {
        loop {
            match &mut self.step {
                Step::Handling(responding) => {
                    let Poll::Ready(response) = responding.as_mut().poll(context) else {
                        return self.stream.poll_error(context).map(|_| Outcome::Cancelled);
                    };
                    match send_head(&self.stream, response) {
                        Ok(Some(body)) => self.step = Step::Sending(BodySender::new(body)),
                        Ok(None) => return Poll::Ready(Outcome::Responded),
                        Err(_) => return Poll::Ready(Outcome::Cancelled),
                    }
                }
                Step::Sending(sender) => {
                    ready!(sender.poll(&self.stream, context));
                    return Poll::Ready(Outcome::Responded);
                }
            }
        }
    }
}

impl Future for RunningCall {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        catch_unwind(AssertUnwindSafe(|| self.poll_step(context))).unwrap_or_else(|_| {
            fail_after_panic(&self.stream);
            Poll::Ready(Outcome::Responded)
        })
    }
}

/// A panic fails only its own call.
fn fail_after_panic(stream: &Stream) {
    tracing::error!("a call panicked");
    stream.reset(Reason::INTERNAL_ERROR);
}

/// The authority is left out, because no service uses it and not all clients send a valid one:
/// etcdctl 3.4 sends a URL, and gRPC's C core a list of addresses.
fn call_of(request: Request, stream: &Stream) -> Result<Call, StatusCode> {
    if request.flaw == Some(Flaw::TooLarge) {
        return Err(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
    }
    let uri = Uri::from_maybe_shared(request.path).map_err(|_| StatusCode::BAD_REQUEST)?;
    let body = TrackedRequestBody::new(RequestBody(stream.clone()));
    let mut call = Call::new(Body::new(body));
    *call.method_mut() = request.method;
    *call.uri_mut() = uri;
    *call.version_mut() = http::Version::HTTP_2;
    *call.headers_mut() = request.headers;
    Ok(call)
}

fn rejection(status: StatusCode) -> http::Response<Body> {
    let mut response = http::Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

fn count_metadata(headers: &HeaderMap) -> Option<BacklogGuard> {
    let sizes = headers.iter();
    let sizes = sizes.map(|(name, value)| name.as_str().len() + value.len() + ENTRY_BYTES);
    let bytes = sizes.sum();
    (bytes > COUNTED_METADATA_BYTES).then(|| BacklogGuard::charge(bytes))?
}

/// Sends the response headers, and returns the body if there is one.
fn send_head(stream: &Stream, response: http::Response<Body>) -> Result<Option<Body>, StreamError> {
    let (mut head, body) = response.into_parts();
    let is_empty = body.is_end_stream();
    if let Some(length) = body.size_hint().exact().filter(|_| !is_empty) {
        let entry = head.headers.entry(header::CONTENT_LENGTH);
        entry.or_insert_with(|| length.into());
    }
    stream.send_response(head.status, is_empty, |fields| {
        fields.forward_all(&head.headers);
    })?;
    Ok((!is_empty).then_some(body))
}

/// A call may pass this to another task, which outlives the connection.
struct RequestBody(Stream);

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        body::poll_frame(&self.0, context).map_err(|error| match error {
            StreamError::Reset(Reason::CANCEL) => {
                Status::cancelled("the client cancelled the call")
            }
            StreamError::ConnectionClosed => Status::unavailable("the connection was closed"),
            _ => Status::internal(format!("the request was interrupted: {error}")),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}
