//! Handles one JSON request: transcodes it, makes the gRPC call in process, and transcodes the
//! response.
//!
//! The token, metadata and deadline are passed on. Streams apply back-pressure: the next message is
//! produced only when the client has taken the previous one.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use futures_util::future::{Fuse, FutureExt};
use futures_util::stream::{self, Stream, StreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use rpc::{InProcess, Reservation, TrackedResponseBody};
use store_api::errors;
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{self, HeaderMap, HeaderName, StatusCode, header};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::body::{self, ObjectStream};
use super::error;
use super::messages::Messages;
use super::renderings::Renderings;
use super::routes::{Method, Shape};

/// The prefix with which grpc-gateway maps an HTTP header to gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";
const TOKEN: HeaderName = HeaderName::from_static("token");

/// Handles one JSON request.
pub(super) async fn call(
    services: InProcess,
    method: Arc<Method>,
    request: http::Request<Body>,
    renderings: &Renderings,
) -> http::Response<Body> {
    let (head, body) = request.into_parts();
    let transcoder = Transcoder {
        method,
        renderings: renderings.clone(),
    };
    // Time out before the gRPC method does, so that the error is in JSON form.
    let deadline = rpc::response_timeout(&head.headers);
    let work = async {
        match transcoder.method.shape {
            Shape::Unary => unary(services, transcoder, head, body).await,
            Shape::ServerStreaming | Shape::BidiStreaming => {
                streaming(services, transcoder, head, body).await
            }
        }
    };
    let done = match deadline {
        None => work.await,
        Some(deadline) => {
            let done = tokio::time::timeout(deadline, work).await;
            done.unwrap_or_else(|_| Err(errors::deadline_exceeded()))
        }
    };
    done.unwrap_or_else(|status| error::from_status(&status))
}

/// Converts the messages of one method.
#[derive(Clone)]
struct Transcoder {
    method: Arc<Method>,
    renderings: Renderings,
}

impl Transcoder {
    async fn request<J>(&self, json: J) -> Result<Bytes, Status>
    where
        J: AsRef<[u8]> + Send + 'static,
    {
        let (method, bytes) = (Arc::clone(&self.method), json.as_ref().len());
        let work = move || method.request.to_protobuf(json.as_ref());
        self.renderings.transcode(bytes, work).await
    }

    /// The parts are joined only once it is their turn.
    async fn response(&self, parts: Vec<Bytes>) -> Result<Vec<u8>, Status> {
        let (method, bytes) = (Arc::clone(&self.method), parts.iter().map(Bytes::len).sum());
        let work = move || match <[Bytes; 1]>::try_from(parts) {
            Ok([whole]) => method.response.to_json(whole),
            Err(parts) => method.response.to_json(parts.concat().into()),
        };
        self.renderings.transcode(bytes, work).await
    }
}

async fn unary(
    services: InProcess,
    transcoder: Transcoder,
    head: Parts,
    body: Body,
) -> Result<http::Response<Body>, Status> {
    let json = body::read_all(&head.headers, body).await?;
    let message = transcoder.request(json).await?;
    let path = transcoder.method.grpc_path.clone();
    let response = client(services)
        .unary(grpc_request(head, message), path, Encoded)
        .await?;
    let (_, message, mut extensions) = response.into_parts();
    let mut json = transcoder.response(vec![message]).await?;
    json.push(b'\n');
    // Reuse the reservation of the protobuf response although JSON is larger. Waiting for more
    // while holding it could deadlock with other calls.
    let json = match extensions.remove::<Reservation>() {
        None => rpc::tracked(Bytes::from(json)),
        Some(reservation) => reservation.attach(json),
    };
    Ok(error::json_response(StatusCode::OK, json))
}

async fn streaming(
    services: InProcess,
    transcoder: Transcoder,
    head: Parts,
    body: Body,
) -> Result<http::Response<Body>, Status> {
    let (error_sender, request_error) = oneshot::channel();
    let requests = match transcoder.method.shape {
        Shape::BidiStreaming => {
            let mut objects = ObjectStream::new(body);
            let first = objects.next().await?.ok_or_else(|| {
                Status::invalid_argument("skein: the body is empty; it needs a JSON object")
            })?;
            let first = transcoder.request(first).await?;
            let first = stream::once(std::future::ready(first));
            first
                .chain(rest(objects, transcoder.clone(), error_sender))
                .boxed()
        }
        Shape::Unary | Shape::ServerStreaming => {
            let json = body::read_all(&head.headers, body).await?;
            let message = transcoder.request(json).await?;
            stream::once(std::future::ready(message)).boxed()
        }
    };
    let path = transcoder.method.grpc_path.clone();
    let responses = Messages::call(&services, path, grpc_request(head, requests)).await?;
    let mut responses = ResponseLines {
        transcoder,
        responses,
        request_error: request_error.fuse(),
    };
    // An error before the first message can still set the HTTP status.
    let first = responses.next().await.transpose()?;
    let rest = stream::unfold(Some(responses), async |responses| {
        let mut responses = responses?;
        match responses.next().await? {
            Ok(line) => Some((line, Some(responses))),
            Err(status) => Some((error::stream_line(&status), None)),
        }
    });
    let lines = stream::iter(first).chain(rest);
    let frames = lines.map(|line| Ok::<_, Status>(Frame::data(Bytes::from(line))));
    let mut response = http::Response::new(Body::new(TrackedResponseBody(Body::new(
        StreamBody::new(frames),
    ))));
    let kind = header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

/// The request messages after the first. An invalid one ends the stream, and its error goes to the
/// response side.
fn rest(
    objects: ObjectStream,
    transcoder: Transcoder,
    error_sender: oneshot::Sender<Status>,
) -> impl Stream<Item = Bytes> + Send {
    stream::unfold(
        (objects, transcoder, error_sender),
        async |(mut objects, transcoder, error_sender)| {
            let message = match objects.next().await {
                Ok(None) => return None,
                Ok(Some(json)) => transcoder.request(json).await,
                Err(status) => Err(status),
            };
            match message {
                Ok(message) => Some((message, (objects, transcoder, error_sender))),
                Err(status) => {
                    // The receiver is gone if the call has finished.
                    let _ = error_sender.send(status);
                    None
                }
            }
        },
    )
}

/// The responses of a stream, one JSON line each.
struct ResponseLines {
    transcoder: Transcoder,
    responses: Messages,
    request_error: Fuse<oneshot::Receiver<Status>>,
}

impl ResponseLines {
    async fn next(&mut self) -> Option<Result<Vec<u8>, Status>> {
        let message = tokio::select! {
            biased;
            Ok(status) = &mut self.request_error => return Some(Err(status)),
            message = self.responses.next() => message?,
        };
        let json = match message {
            Ok(message) => self.transcoder.response(message).await,
            Err(status) => Err(status),
        };
        Some(json.map(|json| [b"{\"result\":", &json[..], b"}\n"].concat()))
    }
}

/// An in-process client. As in etcd, responses may have any size.
fn client(services: InProcess) -> Grpc<InProcess> {
    Grpc::new(services).max_decoding_message_size(usize::MAX)
}

/// Builds the gRPC request with the metadata and extensions of the HTTP request.
fn grpc_request<T>(mut head: Parts, message: T) -> Request<T> {
    let metadata = MetadataMap::from_headers(metadata(&head.headers));
    // The extensions identify the caller and its connection.
    let extensions = std::mem::take(&mut head.extensions);
    Request::from_parts(metadata, extensions, message)
}

/// Maps HTTP headers to gRPC metadata as etcd's gateway does.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str().strip_prefix(METADATA_PREFIX);
        if let Some(name) = name.and_then(|name| HeaderName::try_from(name).ok()) {
            metadata.append(name, value.clone());
        }
    }
    if let Some(deadline) = headers.get(rpc::TIMEOUT_HEADER) {
        metadata.insert(rpc::TIMEOUT_HEADER, deadline.clone());
    }
    if let Some(token) = headers.get(header::AUTHORIZATION) {
        // etcd expects the bare token, but some clients always add `Bearer`.
        let bare = token.to_str().ok().and_then(|token| {
            let (kind, bare) = token.split_once(' ')?;
            kind.eq_ignore_ascii_case("bearer")
                .then(|| bare.parse().ok())?
        });
        metadata.insert(TOKEN, bare.unwrap_or_else(|| token.clone()));
    }
    metadata
}

/// A codec that passes encoded messages through.
#[derive(Debug, Clone, Copy)]
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(headers: &[(&'static str, &'static str)]) -> Vec<(String, String)> {
        let headers = headers.iter().map(|&(name, value)| {
            let value = header::HeaderValue::from_static(value);
            (HeaderName::from_static(name), value)
        });
        let seen = metadata(&headers.collect());
        let text = |value: &header::HeaderValue| value.to_str().unwrap().to_owned();
        seen.iter()
            .map(|(name, value)| (name.to_string(), text(value)))
            .collect()
    }

    #[test]
    fn maps_headers_to_metadata_like_etcds_gateway() {
        let one = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];
        assert_eq!(
            converted(&[("authorization", "abc.7")]),
            one("token", "abc.7")
        );
        assert_eq!(
            converted(&[("authorization", "Bearer abc.7")]),
            one("token", "abc.7")
        );
        assert_eq!(
            converted(&[("authorization", "bearer a b")]),
            one("token", "a b")
        );
        assert_eq!(
            converted(&[("authorization", "Basic eA==")]),
            one("token", "Basic eA==")
        );
        assert_eq!(
            converted(&[("grpc-metadata-hasleader", "true")]),
            one("hasleader", "true")
        );
        assert_eq!(
            converted(&[("grpc-timeout", "5S")]),
            one("grpc-timeout", "5S")
        );
        assert_eq!(
            converted(&[
                ("content-type", "x/y"),
                ("token", "t"),
                ("grpc-metadata-", "")
            ]),
            []
        );
    }
}
