//! The gRPC methods that stream their requests, their responses or both.
//!
//! Most streams are idle, so they start without buffers. Responses leave none behind either.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, TryFutureExt, stream};
use http_body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::codec::BufferSettings;
use tonic::codegen::http::{self, HeaderMap};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstDecoder;

use crate::framing::{PREFIX_BYTES, append_start, check_sendable, read_framed_message};
use crate::gzip::decompressed;
use crate::memory::backlog::tracked;
use crate::methods::{MethodResult, decode_request, grpc_response};
use crate::observer::{Observer, observer};
use crate::service::{Answering, Call, MessageLimits};

/// Ready messages are sent together until they reach this size.
const BATCH_BYTES: usize = 32 * 1024;

/// A message of a response stream.
pub trait StreamedMessage {
    /// Its fields, and further ones that are already encoded. Many streams can share those, so they
    /// are not copied if they are large.
    fn parts(&self) -> (&impl Message, Bytes);
}

impl<M: Message> StreamedMessage for M {
    fn parts(&self) -> (&impl Message, Bytes) {
        (self, Bytes::new())
    }
}

/// Serves a server-streaming call.
pub fn answers_stream<Req, Resp, S, H, F>(
    call: Call,
    limits: MessageLimits,
    handler: H,
) -> Answering
where
    Req: Message + Default + 'static,
    Resp: Message + 'static,
    S: Stream<Item = Result<Resp, Status>> + Send + 'static,
    H: FnOnce(Request<Req>) -> F + Send + 'static,
    F: Future<Output = MethodResult<S>> + Send + 'static,
{
    Box::pin(async move {
        let (head, body) = decompressed(call, limits.request).into_parts();
        let observer = observer(&head.extensions).cloned();
        let message = read_framed_message(body, limits.request).await;
        let request = match message.and_then(|it| decode_request(it, observer.as_ref())) {
            Ok(message) => Request::from_http(http::Request::from_parts(head, message)),
            Err(status) => return status.into_http(),
        };
        respond(handler(request).await, limits.answer, observer)
    })
}

/// Serves a client-streaming call.
pub fn asks_stream<Req, Resp, H, F>(call: Call, limits: MessageLimits, handler: H) -> Answering
where
    Req: Message + Default + 'static,
    Resp: Message + 'static,
    H: FnOnce(Request<Streaming<Req>>) -> F + Send + 'static,
    F: Future<Output = MethodResult<Resp>> + Send + 'static,
{
    both_stream(call, limits, move |request| {
        handler(request).map_ok(|response| response.map(|it| stream::iter([Ok(it)])))
    })
}

/// Serves a bidirectional streaming call.
pub fn both_stream<Req, Resp, S, H, F>(call: Call, limits: MessageLimits, handler: H) -> Answering
where
    Req: Message + Default + 'static,
    Resp: StreamedMessage + 'static,
    S: Stream<Item = Result<Resp, Status>> + Send + 'static,
    H: FnOnce(Request<Streaming<Req>>) -> F + Send + 'static,
    F: Future<Output = MethodResult<S>> + Send + 'static,
{
    let observer = observer(call.extensions()).cloned();
    let decoder = ProstDecoder::<Req>::new(BufferSettings::new(0, BATCH_BYTES));
    let call = decompressed(call, limits.request)
        .map(|body| Streaming::new_request(decoder, body, None, Some(limits.request)));
    Box::pin(async move {
        let result = handler(Request::from_http(call)).await;
        respond(result, limits.answer, observer)
    })
}

fn respond<Resp: StreamedMessage>(
    result: MethodResult<impl Stream<Item = Result<Resp, Status>> + Send + 'static>,
    limit: usize,
    observer: Option<Observer>,
) -> http::Response<Body> {
    result.map_or_else(Status::into_http, |response| {
        let (metadata, messages, extensions) = response.into_parts();
        let body = MessageBody {
            messages: Box::pin(messages),
            limit,
            observer,
            shared: None,
            step: Step::Messages,
        };
        grpc_response(metadata, Body::new(body), extensions)
    })
}

/// The messages of a response, followed by its status.
struct MessageBody<S> {
    messages: Pin<Box<S>>,
    limit: usize,
    observer: Option<Observer>,
    /// The rest of the last message of the last batch.
    shared: Option<Bytes>,
    step: Step,
}

enum Step {
    Messages,
    Trailers(Status),
    Done,
}

impl<Resp: StreamedMessage, S: Stream<Item = Result<Resp, Status>>> MessageBody<S> {
    /// Encodes the messages that are ready, up to the end of the stream or its first error.
    fn next_batch(&mut self, context: &mut Context<'_>) -> BytesMut {
        let mut batch = BytesMut::new();
        while matches!(self.step, Step::Messages)
            && self.shared.is_none()
            && batch.len() < BATCH_BYTES
            && let Poll::Ready(next) = self.messages.as_mut().poll_next(context)
        {
            match next.map(|message| self.append(&mut batch, &message?)) {
                Some(Ok(())) => {}
                Some(Err(status)) => {
                    if let Some(observer) = &self.observer {
                        observer.stream_error(&status, None);
                    }
                    self.step = Step::Trailers(status);
                }
                None => self.step = Step::Trailers(Status::ok("")),
            }
        }
        batch
    }

    fn append(&mut self, batch: &mut BytesMut, message: &Resp) -> Result<(), Status> {
        let (fields, encoded) = message.parts();
        let length = fields.encoded_len() + encoded.len();
        check_sendable(length, self.limit)?;
        let is_shared = encoded.len() >= BATCH_BYTES;
        batch.reserve(PREFIX_BYTES + length - if is_shared { encoded.len() } else { 0 });
        append_start(batch, fields, length);
        if is_shared {
            self.shared = Some(encoded);
        } else {
            batch.extend_from_slice(&encoded);
        }
        Ok(())
    }
}

impl<Resp: StreamedMessage, S: Stream<Item = Result<Resp, Status>>> http_body::Body
    for MessageBody<S>
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(shared) = self.shared.take() {
            return Poll::Ready(Some(Ok(Frame::data(tracked(shared)))));
        }
        let batch = self.next_batch(context);
        match &self.step {
            _ if !batch.is_empty() => Poll::Ready(Some(Ok(Frame::data(tracked(batch.freeze()))))),
            Step::Messages => Poll::Pending,
            Step::Trailers(status) => {
                let mut trailers = HeaderMap::new();
                let added = status.add_header(&mut trailers);
                self.step = Step::Done;
                Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
            }
            Step::Done => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.step, Step::Done)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};
    use http_body_util::BodyExt;
    use tonic::{Code, Response};

    use super::*;

    #[tokio::test]
    async fn a_stream_sends_the_messages_before_its_end_or_first_error() {
        for (second, sent, code) in [
            (Ok("b".to_owned()), 3, Code::Ok),
            (Err(Status::aborted("")), 1, Code::Aborted),
            (Ok("too long".to_owned()), 1, Code::ResourceExhausted),
        ] {
            let messages = stream::iter([Ok("a".to_owned()), second, Ok("c".to_owned())]);
            let response = respond(Ok(Response::new(messages)), 3, None);
            let body = response.into_body().collect().await.unwrap();
            let status = Status::from_header_map(body.trailers().unwrap()).unwrap();
            assert_eq!(status.code(), code);
            let all = b"\0\0\0\0\x03\n\x01a\0\0\0\0\x03\n\x01b\0\0\0\0\x03\n\x01c";
            assert_eq!(body.to_bytes(), all[..8 * sent]);
        }
    }

    struct Extended(String, Bytes);

    impl StreamedMessage for Extended {
        fn parts(&self) -> (&impl Message, Bytes) {
            (&self.0, self.1.clone())
        }
    }

    #[tokio::test]
    async fn large_encoded_fields_are_sent_in_order_without_a_copy() {
        let large = Bytes::from(vec![7; BATCH_BYTES]);
        let messages = [Bytes::from("s"), large.clone(), Bytes::new()];
        let messages = stream::iter(messages.map(|it| Ok(Extended("a".to_owned(), it))));
        let mut body = respond(Ok(Response::new(messages)), usize::MAX, None).into_body();
        let mut next = async || body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(
            next().await,
            b"\0\0\0\0\x04\n\x01as\0\0\0\x80\x03\n\x01a"[..]
        );
        assert_eq!(next().await.as_ptr(), large.as_ptr());
        assert_eq!(next().await, b"\0\0\0\0\x03\n\x01a"[..]);
    }

    #[tokio::test]
    async fn an_idle_stream_keeps_no_buffer() {
        let large = vec![Ok("x".repeat(BATCH_BYTES)); 2];
        let messages = stream::iter(large).chain(stream::pending());
        let mut body = respond(Ok(Response::new(messages)), usize::MAX, None).into_body();
        for _ in 0..2 {
            let frame = body.frame().await.unwrap().unwrap();
            assert!(frame.into_data().unwrap().is_unique());
        }
        assert!(body.frame().now_or_never().is_none());
    }
}
