//! Runs one call, from its request to the last frame of its response.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body::{Body as _, Frame};
use http_head::{HeaderList, Key, Token};
use http2_proto::{Flaw, Reason, Request, StreamError};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{self, StatusCode, header};

use super::uri_cache::UriCache;
use crate::framing::boxed;
use crate::headers::{self, GRPC};
use crate::http2::Stream;
use crate::http2::body::{self, BodySender};
use crate::memory::backlog::{BacklogGuard, TrackedRequestBody};
use crate::memory::budget::ConnectionBudget;
use crate::service::{Answering, Call, Handler, ResetOnShutdown};

/// The overhead of a field in a header map.
const ENTRY_BYTES: usize = 256;
/// Larger metadata counts towards the port's memory limit while its call lasts.
const COUNTED_METADATA_BYTES: usize = 16 << 10;
/// A response waits for an unread request body of at most this declared length.
const AWAITED_BYTES_MAX: u64 = 1 << 20;
/// After this long, the response is sent without the rest of that body.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// Completes when the response must be cut off.
    reset: Option<BoxFuture<'static, ()>>,
    /// The response's own budget, if it has one, and its eviction.
    tenant: Option<(ConnectionBudget, BoxFuture<'static, ()>)>,
    _metadata: Option<BacklogGuard>,
}

enum Step {
    Handling(Answering),
    Sending(BodySender),
}

impl RunningCall {
    pub(super) fn start(
        handler: &dyn Handler,
        request: Request,
        stream: Stream,
        uris: &mut UriCache,
    ) -> Self {
        let _metadata = count_metadata(&request.headers);
        let awaited = request.content_length.filter(|it| *it <= AWAITED_BYTES_MAX);
        let alive = awaited.map(|_| Arc::new(()));
        let reader = alive.as_ref().map(Arc::downgrade);
        let body = RequestBody {
            stream: stream.clone(),
            _alive: alive,
        };
        let responding = match call_of(request, body, uris) {
            Ok(call) => catch_unwind(AssertUnwindSafe(|| handler.handle(call))),
            Err(status) => Ok(Box::pin(std::future::ready(rejection(status))) as Answering),
        };
        let responding = responding.unwrap_or_else(|_| {
            fail_after_panic(&stream);
            Box::pin(std::future::pending())
        });
        let responding = match reader {
            Some(reader) => after_upload(responding, stream.clone(), reader),
            None => responding,
        };
        Self {
            stream,
            step: Step::Handling(responding),
            reset: None,
            tenant: None,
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
                    if let Some(reset) = response.extensions().get::<ResetOnShutdown>() {
                        let mut shutdown = reset.0.clone();
                        self.reset = Some(Box::pin(async move { shutdown.requested().await }));
                    }
                    if let Some(budget) = response.extensions().get::<ConnectionBudget>().cloned() {
                        self.tenant = Some((
                            budget.clone(),
                            Box::pin(async move { budget.evicted().await }),
                        ));
                    }
                    match send_head(&self.stream, response) {
                        Ok(Some(body)) => self.step = Step::Sending(BodySender::new(body)),
                        Ok(None) => return Poll::Ready(Outcome::Responded),
                        Err(_) => return Poll::Ready(Outcome::Cancelled),
                    }
                }
                Step::Sending(sender) => {
                    if let Some(reset) = &mut self.reset
                        && reset.as_mut().poll(context).is_ready()
                    {
                        self.stream.reset(Reason::CANCEL);
                        return Poll::Ready(Outcome::Responded);
                    }
                    match &mut self.tenant {
                        None => ready!(sender.poll(&self.stream, context)),
                        Some((budget, evicted)) => {
                            let sent = budget.polling(|| sender.poll(&self.stream, context));
                            budget.record_progress(std::mem::take(&mut sender.sent));
                            if sent.is_pending() {
                                ready!(evicted.as_mut().poll(context));
                                self.stream.reset(Reason::CANCEL);
                            }
                        }
                    }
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

/// Delays a response until the request has ended, if the handler has dropped its body.
///
/// RFC 9113, 8.1 allows an earlier response. But if curl 7.88 gets one before it has sent the body,
/// it reports the reset that follows instead, and hangs if none follows. gRPC clients declare no
/// length, so their calls do not wait.
fn after_upload(responding: Answering, stream: Stream, reader: Weak<()>) -> Answering {
    let discarded = poll_fn(move |context| {
        while let Some(Ok(_)) = ready!(body::poll_frame(&stream, context)) {}
        Poll::Ready(())
    });
    Box::pin(async move {
        let response = responding.await;
        if reader.strong_count() == 0 {
            let _ = tokio::time::timeout(UPLOAD_TIMEOUT, discarded).await;
        }
        response
    })
}

/// A panic fails only its own call.
fn fail_after_panic(stream: &Stream) {
    tracing::error!("a call panicked");
    stream.reset(Reason::INTERNAL_ERROR);
}

/// The authority is left out, because no service uses it and not all clients send a valid one:
/// etcdctl 3.4 sends a URL, and gRPC's C core a list of addresses.
fn call_of(request: Request, body: RequestBody, uris: &mut UriCache) -> Result<Call, StatusCode> {
    let headers = headers::of_request(&request.headers, request.has_authority);
    let headers = headers.filter(|_| request.flaw != Some(Flaw::TooLarge));
    let headers = headers.ok_or(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE)?;
    let uri = uris.parse(request.path).ok_or(StatusCode::BAD_REQUEST)?;
    let mut call = Call::new(boxed(TrackedRequestBody::new(body)));
    *call.method_mut() = request.method;
    *call.uri_mut() = uri;
    *call.version_mut() = http::Version::HTTP_2;
    *call.headers_mut() = headers;
    Ok(call)
}

fn rejection(status: StatusCode) -> http::Response<Body> {
    let mut response = http::Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

fn count_metadata(headers: &HeaderList) -> Option<BacklogGuard> {
    if !headers.exceeds(usize::MAX, COUNTED_METADATA_BYTES, ENTRY_BYTES) {
        return None;
    }
    let sizes = headers.iter();
    let sizes = sizes.map(|(name, value)| name.name_bytes().len() + value.len() + ENTRY_BYTES);
    BacklogGuard::charge(sizes.sum())
}

/// Sends the response headers, and returns the body if there is one.
fn send_head(stream: &Stream, response: http::Response<Body>) -> Result<Option<Body>, StreamError> {
    let (mut head, body) = response.into_parts();
    let is_empty = body.is_end_stream();
    if let Some(length) = body.size_hint().exact().filter(|_| !is_empty) {
        let entry = head.headers.entry(header::CONTENT_LENGTH);
        entry.or_insert_with(|| length.into());
    }
    let headers = GRPC.recycle(head.headers);
    stream.send_response(head.status, is_empty, |fields| match &headers {
        None => fields.add(Token::ContentType, GRPC.value.as_bytes()),
        Some(headers) => fields.forward_all(headers),
    })?;
    Ok((!is_empty).then_some(body))
}

/// A call may pass this to another task, which outlives the connection.
struct RequestBody {
    stream: Stream,
    /// Keeps [`after_upload`] from discarding what the handler may still read.
    _alive: Option<Arc<()>>,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        body::poll_frame(&self.stream, context).map_err(|error| match error {
            StreamError::Reset(Reason::CANCEL) => {
                Status::cancelled("the client cancelled the call")
            }
            StreamError::ConnectionClosed => Status::unavailable("the connection was closed"),
            _ => Status::internal(format!("the request was interrupted: {error}")),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}
