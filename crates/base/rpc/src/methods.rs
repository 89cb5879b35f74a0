//! Unary gRPC methods.
//!
//! The request is decoded in the buffer it arrived in, and the response is encoded once, into a
//! buffer of exactly its size.

use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use http_body::Frame;
use http_body_util::Full;
use lifecycle::block_in_place;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderValue, header};
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status};

use crate::framing::{PREFIX_BYTES, append_message, boxed, read_framed_message, sendable_length};
use crate::gzip::{decompressed, decompressed_body};
use crate::headers::{GRPC, OK};
use crate::memory::backlog::tracked;
use crate::memory::budget::reservation::{Refusable, Reservation, reserve, reserve_or_refuse};
use crate::observer::{Observer, observer};
use crate::service::{Answering, Call, MessageLimits};
use crate::timeout::client_timeout;

/// Responses of at least this size are encoded off the runtime thread, so other tasks keep running.
const OFFLOAD_BYTES: usize = 1024 * 1024;

pub(crate) type MethodResult<Resp> = Result<Response<Resp>, Status>;

/// Serves a unary call.
pub fn unary<Req, Resp, H, F>(call: Call, limits: MessageLimits, handler: H) -> Answering
where
    Req: Message + Default + 'static,
    Resp: Message + 'static,
    H: FnOnce(Request<Req>) -> F + Send + 'static,
    F: Future<Output = MethodResult<Resp>> + Send + 'static,
{
    let (head, mut body) = call.into_parts();
    // Most calls have no metadata, and so no map to search or to move.
    let mut headers = GRPC.recycle(head.headers);
    let mut deadline = None;
    if let Some(headers) = &mut headers {
        body = decompressed_body(headers, body, limits.request);
        deadline = client_timeout(headers);
    }
    let extensions = head.extensions;
    // A handler's future has kilobytes, which each move would copy. It is therefore constructed on
    // the heap, and pinned where it is.
    let memory = Box::new_uninit();
    let call = Box::write(memory, async move {
        let observer = observer(&extensions).cloned();
        let message = read_framed_message(body, limits.request).await;
        let message = match message.and_then(|it| decode_request(it, observer.as_ref())) {
            Ok(message) => message,
            Err(status) => return status.into_http(),
        };
        let metadata = MetadataMap::from_headers(headers.unwrap_or_default());
        let handling = pin!(handler(Request::from_parts(metadata, extensions, message)));
        let responding = pin!(async {
            let response = handling.await?;
            if let Some(observer) = &observer {
                observer.response(response.get_ref());
            }
            let length = sendable_length(response.get_ref(), limits.answer)?;
            let (bytes, refusable) = (PREFIX_BYTES + length, response.extensions().get().copied());
            let reservation = match refusable {
                Some(Refusable(mark)) => reserve_or_refuse(bytes).await.map_err(mark)?,
                None => reserve(bytes).await,
            };
            Ok(encode_response(response, length, reservation))
        });
        let result = match deadline {
            None => responding.await,
            Some(deadline) => tokio::time::timeout(deadline, responding)
                .await
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded"))),
        };
        result.unwrap_or_else(Status::into_http)
    });
    Box::into_pin(call)
}

/// Reports the single message of a call to its observer, and decodes it. `message` includes its prefix.
pub(crate) fn decode_request<Req: Message + Default>(
    mut message: Bytes,
    observer: Option<&Observer>,
) -> Result<Req, Status> {
    message.advance(PREFIX_BYTES);
    if let Some(observer) = observer {
        observer.request(&message);
    }
    Req::decode(message)
        .map_err(|error| Status::internal(format!("failed to decode Protobuf message: {error}")))
}

/// Buffers the single message of a unary call, of at most `limit` bytes. A caller that is
/// authorized after this cannot outlast its permissions by delaying the message.
///
/// # Errors
/// The status that the method itself would return for a missing, malformed or oversized message.
pub async fn buffer_request(call: Call, limit: usize) -> Result<Call, Status> {
    Ok(peek_request(call, limit).await?.0)
}

/// Like [`buffer_request`], and also returns the encoded message.
///
/// # Errors
/// Those of [`buffer_request`].
pub async fn peek_request(call: Call, limit: usize) -> Result<(Call, Bytes), Status> {
    let (head, body) = decompressed(call, limit).into_parts();
    let message = read_framed_message(body, limit).await?;
    let encoded = message.slice(PREFIX_BYTES..);
    Ok((
        Call::from_parts(head, Body::new(Full::new(message))),
        encoded,
    ))
}

/// Replaces the message of a call from [`peek_request`].
pub fn replace_request(call: Call, message: &impl Message) -> Call {
    let encoded = message.encode_to_vec();
    let length = u32::try_from(encoded.len()).unwrap_or(u32::MAX);
    let framed = [&[0][..], &length.to_be_bytes(), &encoded].concat();
    call.map(|_| Body::new(Full::new(Bytes::from(framed))))
}

/// Encodes a unary response whose message has `length` bytes.
fn encode_response<Resp: Message>(
    response: Response<Resp>,
    length: usize,
    reservation: Option<Reservation>,
) -> http::Response<Body> {
    let (metadata, message, mut extensions) = response.into_parts();
    let encode = || {
        let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
        append_message(&mut bytes, &message, length);
        bytes
    };
    let bytes = if length < OFFLOAD_BYTES {
        encode()
    } else {
        block_in_place(encode)
    };
    let bytes = match reservation {
        None => tracked(bytes.freeze()),
        Some(reservation) => {
            extensions.insert(reservation.clone());
            reservation.attach(bytes)
        }
    };
    grpc_response(metadata, boxed(UnaryBody::Message(bytes)), extensions)
}

#[inline]
pub(crate) fn grpc_response(
    metadata: MetadataMap,
    body: Body,
    extensions: Extensions,
) -> http::Response<Body> {
    let mut response = http::Response::new(body);
    let headers = response.headers_mut();
    if metadata.is_empty() {
        *headers = GRPC.map();
    } else {
        *headers = metadata.into_headers();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(GRPC.value));
    }
    *response.extensions_mut() = extensions;
    response
}

/// The unsent part of a successful unary response.
enum UnaryBody {
    Message(Bytes),
    Trailers,
    Done,
}

impl http_body::Body for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match std::mem::replace(&mut *self, Self::Done) {
            Self::Message(bytes) => {
                *self = Self::Trailers;
                Some(Ok(Frame::data(bytes)))
            }
            Self::Trailers => Some(Ok(Frame::trailers(OK.map()))),
            Self::Done => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Done)
    }
}

#[cfg(test)]
mod tests;
