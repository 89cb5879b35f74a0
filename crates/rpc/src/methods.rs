//! The four kinds of gRPC methods: unary, server streaming, client streaming and bidirectional.
//!
//! Nearly all calls are unary, so their framing is done here: the request is decoded in the buffer
//! it arrived in, and the response is encoded once, into a buffer of exactly its size. Streaming
//! calls use tonic's codec.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::Stream;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, Full};
use lifecycle::block_in_place;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderMap, HeaderValue, header};
use tonic::metadata::MetadataMap;
use tonic::server::{ClientStreamingService, Grpc, ServerStreamingService, StreamingService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::gzip::decompressed;
use crate::memory::backlog::{TrackedResponseBody, tracked};
use crate::memory::budget::reserve;
use crate::service::{Answering, Call, MessageLimits};

/// The prefix of a gRPC message: a compression flag and a four-byte length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Responses of at least this size are encoded off the runtime thread, so other tasks keep running.
const OFFLOAD_BYTES: usize = 1024 * 1024;

/// The gRPC metadata key that carries the client's timeout.
pub const TIMEOUT_HEADER: &str = "grpc-timeout";

type MethodResult<A> = Result<Response<A>, Status>;

/// Serves a unary call.
pub fn unary<Q, A, W, F>(call: Call, limits: MessageLimits, handler: W) -> Answering
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    W: FnOnce(Request<Q>) -> F + Send + 'static,
    F: Future<Output = MethodResult<A>> + Send + 'static,
{
    Box::pin(async move {
        let (mut head, body) = decompressed(call, limits.request).into_parts();
        let message = match read_message(body, limits.request).await {
            Ok(message) => Q::decode(message).map_err(|error| {
                Status::internal(format!("failed to decode Protobuf message: {error}"))
            }),
            Err(status) => Err(status),
        };
        let message = match message {
            Ok(message) => message,
            Err(status) => return status.into_http(),
        };
        let deadline = client_timeout(&head.headers);
        let metadata = MetadataMap::from_headers(std::mem::take(&mut head.headers));
        let handling = handler(Request::from_parts(metadata, head.extensions, message));
        let responding = async { encode_response(handling.await?, limits.answer).await };
        let result = match deadline {
            None => responding.await,
            Some(deadline) => tokio::time::timeout(deadline, responding)
                .await
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded"))),
        };
        result.unwrap_or_else(Status::into_http)
    })
}

/// Serves a server-streaming call.
pub fn answers_stream<Q, A, S, W, F>(call: Call, limits: MessageLimits, handler: W) -> Answering
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    S: Stream<Item = Result<A, Status>> + Send + 'static,
    W: FnOnce(Request<Q>) -> F + Send + 'static,
    F: Future<Output = MethodResult<S>> + Send + 'static,
{
    let mut grpc = grpc::<Q, A>(limits);
    let call = decompressed(call, limits.request);
    Box::pin(async move {
        let response = grpc.server_streaming(Once(Some(handler)), call).await;
        response.map(TrackedResponseBody).map(Body::new)
    })
}

/// Serves a client-streaming call.
pub fn asks_stream<Q, A, W, F>(call: Call, limits: MessageLimits, handler: W) -> Answering
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    W: FnOnce(Request<Streaming<Q>>) -> F + Send + 'static,
    F: Future<Output = MethodResult<A>> + Send + 'static,
{
    let mut grpc = grpc::<Q, A>(limits);
    let call = decompressed(call, limits.request);
    Box::pin(async move { grpc.client_streaming(Once(Some(handler)), call).await })
}

/// Serves a bidirectional streaming call.
pub fn both_stream<Q, A, S, W, F>(call: Call, limits: MessageLimits, handler: W) -> Answering
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    S: Stream<Item = Result<A, Status>> + Send + 'static,
    W: FnOnce(Request<Streaming<Q>>) -> F + Send + 'static,
    F: Future<Output = MethodResult<S>> + Send + 'static,
{
    let mut grpc = grpc::<Q, A>(limits);
    let call = decompressed(call, limits.request);
    Box::pin(async move {
        let response = grpc.streaming(Once(Some(handler)), call).await;
        response.map(TrackedResponseBody).map(Body::new)
    })
}

fn grpc<Q, A>(limits: MessageLimits) -> Grpc<ProstCodec<A, Q>>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
{
    Grpc::new(ProstCodec::default())
        .apply_max_message_size_config(Some(limits.request), Some(limits.answer))
}

/// Adapts an `FnOnce` handler to tonic's service traits.
struct Once<W>(Option<W>);

impl<W> Once<W> {
    fn take(&mut self) -> W {
        self.0.take().expect("tonic serves a call once")
    }
}

impl<Q, A, S, W, F> ServerStreamingService<Q> for Once<W>
where
    S: Stream<Item = Result<A, Status>>,
    W: FnOnce(Request<Q>) -> F,
    F: Future<Output = MethodResult<S>>,
{
    type Response = A;
    type ResponseStream = S;
    type Future = F;

    fn call(&mut self, request: Request<Q>) -> F {
        self.take()(request)
    }
}

impl<Q, A, W, F> ClientStreamingService<Q> for Once<W>
where
    W: FnOnce(Request<Streaming<Q>>) -> F,
    F: Future<Output = MethodResult<A>>,
{
    type Response = A;
    type Future = F;

    fn call(&mut self, request: Request<Streaming<Q>>) -> F {
        self.take()(request)
    }
}

impl<Q, A, S, W, F> StreamingService<Q> for Once<W>
where
    S: Stream<Item = Result<A, Status>>,
    W: FnOnce(Request<Streaming<Q>>) -> F,
    F: Future<Output = MethodResult<S>>,
{
    type Response = A;
    type ResponseStream = S;
    type Future = F;

    fn call(&mut self, request: Request<Streaming<Q>>) -> F {
        self.take()(request)
    }
}

/// The time available for a response if the client set a timeout: an eighth less than that timeout,
/// which leaves time for the response to reach the client.
pub fn response_timeout(headers: &HeaderMap) -> Option<Duration> {
    client_timeout(headers).map(|timeout| timeout - timeout / 8)
}

fn client_timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get(TIMEOUT_HEADER)?.to_str().ok()?)
}

/// Parses a `grpc-timeout` value: up to eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

/// Buffers the single message of a unary call, of at most `limit` bytes. A caller that is
/// authorized after this cannot outlast its permissions by delaying the message.
///
/// # Errors
/// The status that the method itself would return for a missing, malformed or oversized message.
pub async fn buffer_request(call: Call, limit: usize) -> Result<Call, Status> {
    let (head, body) = decompressed(call, limit).into_parts();
    let message = read_framed_message(body, limit).await?;
    Ok(Call::from_parts(head, Body::new(Full::new(message))))
}

/// Reads the single message of a body, of at most `limit` bytes.
async fn read_message(body: Body, limit: usize) -> Result<Bytes, Status> {
    let mut bytes = read_framed_message(body, limit).await?;
    Ok(bytes.split_off(PREFIX_BYTES))
}

/// Like [`read_message`], but keeps the message prefix.
async fn read_framed_message(mut body: Body, limit: usize) -> Result<Bytes, Status> {
    // The message nearly always arrives in one frame, which is then used without a copy.
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    loop {
        let received: &[u8] = if all.is_empty() { &first } else { &all };
        let length = message_length(received, limit)?;
        if length.is_some_and(|length| received.len() > PREFIX_BYTES + length) {
            return Err(Status::internal(
                "skein: received more than one message for a unary request",
            ));
        }
        if body.is_end_stream() {
            break;
        }
        let Some(frame) = body.frame().await else {
            break;
        };
        let Ok(data) = frame?.into_data() else {
            continue;
        };
        if first.is_empty() && all.is_empty() {
            first = data;
        } else {
            if all.is_empty() {
                all.reserve(length.map_or(0, |length| PREFIX_BYTES + length));
                all.extend_from_slice(&first);
            }
            all.extend_from_slice(&data);
        }
    }
    let bytes = if all.is_empty() { first } else { all.freeze() };
    match message_length(&bytes, limit)? {
        Some(length) if bytes.len() == PREFIX_BYTES + length => Ok(bytes),
        None if bytes.is_empty() => Err(Status::internal("Missing request message.")),
        _ => Err(Status::internal("Unexpected EOF decoding stream.")),
    }
}

/// The length of the message at the start of `bytes`; `None` until its prefix is complete.
fn message_length(bytes: &[u8], limit: usize) -> Result<Option<usize>, Status> {
    let Some(&[flag, a, b, c, d]) = bytes.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    if flag != 0 {
        return Err(Status::internal(
            "grpc: compressed flag set with identity or empty encoding",
        ));
    }
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    check_size(length, limit)?;
    Ok(Some(length))
}

/// Rejects a request message of `length` bytes if that exceeds `limit`.
pub(crate) fn check_size(length: usize, limit: usize) -> Result<(), Status> {
    if length > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({length} vs. {limit})"
        )));
    }
    Ok(())
}

/// Encodes a unary response, once the connection's memory budget has capacity for it.
async fn encode_response<A: Message>(
    response: Response<A>,
    limit: usize,
) -> Result<http::Response<Body>, Status> {
    let (metadata, message, mut extensions) = response.into_parts();
    let length = message.encoded_len();
    let wire_length = u32::try_from(length).ok().filter(|_| length <= limit);
    let Some(wire_length) = wire_length else {
        return Err(Status::resource_exhausted(format!(
            "grpc: trying to send message larger than max ({length} vs. {limit})"
        )));
    };
    let reservation = reserve(PREFIX_BYTES + length).await;
    let encode = || {
        let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
        bytes.put_u8(0);
        bytes.put_u32(wire_length);
        message
            .encode(&mut bytes)
            .expect("the buffer grows as needed");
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
    let mut response = http::Response::new(Body::new(UnaryBody::Message(bytes)));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    *response.extensions_mut() = extensions;
    Ok(response)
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
            Self::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
                Some(Ok(Frame::trailers(trailers)))
            }
            Self::Done => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Done)
    }
}

#[cfg(test)]
mod tests;
