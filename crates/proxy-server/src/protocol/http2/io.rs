//! The I/O traits for HTTP/2, on top of the streams of the `h2` crate.
//!
//! Implements per-stream flow control: the receive window is released only for data that has been
//! forwarded, and no more is sent than the peer's window allows.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes};
use h2::Reason;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};

use super::body_writer::{Http2BodyWriter, closed};
use super::fields::{INVALID_NAME, has_invalid_name};
use super::guard::inbox::{Body, PendingResponse};
use super::opener::{ResponseLimits, StreamOpener};
use crate::net::timer::Progress;
use crate::protocol::io::{BodySource, RequestBody, ResponseError, ResponseReader, ResponseWriter};
use crate::protocol::message::{
    BodyError, Framing, HeadError, RequestHead, ResponseHead, Step, Upgrade,
};
use crate::protocol::response::{ResponseOptions, interim_fields, response_fields};
use crate::protocol::trailers::MessageKind;

/// The error text for a stream that `h2` has reset because of the peer.
const PROTOCOL_VIOLATION: &str = "HTTP/2 protocol violation";

/// Reads a body from a stream.
#[derive(Debug)]
pub(crate) struct Http2BodyReader {
    /// `None` if the body is ignored.
    stream: Option<Body>,
    data: Bytes,
    trailers: Option<HeaderMap>,
    state: ReadState,
}

/// What the reader expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadState {
    Data,
    Trailers,
    Done,
    /// The trailers were rejected for this reason.
    Rejected(&'static str),
}

impl Http2BodyReader {
    pub(crate) fn new(stream: Body) -> Self {
        Self::from_stream(Some(stream))
    }

    /// A reader for CONNECT. It reports an empty body, and leaves the stream's data unread until
    /// the tunnel is established.
    pub(crate) fn paused(stream: Body) -> Self {
        Self {
            state: ReadState::Done,
            ..Self::from_stream(Some(stream))
        }
    }

    fn from_stream(stream: Option<Body>) -> Self {
        Self {
            state: if stream.as_ref().is_none_or(Body::is_end_stream) {
                ReadState::Done
            } else {
                ReadState::Data
            },
            stream,
            data: Bytes::new(),
            trailers: None,
        }
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        let body_error = |error: h2::Error| match error.is_library() {
            true => BodyError::Malformed(PROTOCOL_VIOLATION),
            false if error.is_reset() => BodyError::Reset,
            false => BodyError::Truncated,
        };
        let Some(stream) = &self.stream else {
            return Poll::Ready(Ok(()));
        };
        while self.state == ReadState::Data {
            match ready!(stream.poll_data(cx)) {
                Some(data) => {
                    self.data = data.map_err(body_error)?;
                    if !self.data.is_empty() {
                        return Poll::Ready(Ok(()));
                    }
                }
                None => self.state = ReadState::Trailers,
            }
        }
        if self.state == ReadState::Trailers {
            self.trailers = ready!(stream.poll_trailers(cx)).map_err(body_error)?;
            self.trailers.iter_mut().for_each(trim_values);
            self.state = match &self.trailers {
                Some(trailers) if stream.is_oversize(trailers) => {
                    ReadState::Rejected("the trailers are too large")
                }
                Some(trailers) if has_invalid_name(trailers) => ReadState::Rejected(INVALID_NAME),
                _ => ReadState::Done,
            };
        }
        Poll::Ready(match self.state {
            ReadState::Rejected(why) => Err(BodyError::Malformed(why)),
            _ => Ok(()),
        })
    }

    /// Whether the peer may still be sending the body.
    pub(crate) fn is_arriving(&self) -> bool {
        self.state == ReadState::Data && !self.is_finished()
    }

    /// Reads to the end of the body or to an error, and drops the data.
    pub(crate) async fn discard(&mut self, activity: &Progress) {
        loop {
            self.consume(self.data.len());
            if self.fill().await.is_err() || self.data.is_empty() {
                return;
            }
            activity.mark();
        }
    }

    /// Whether the peer violated HTTP/2 on this stream, so that it has been or must be reset.
    pub(crate) fn has_protocol_error(&self) -> bool {
        let Some(stream) = &self.stream else {
            return false;
        };
        if matches!(self.state, ReadState::Rejected(_)) {
            return true;
        }
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            match stream.poll_data(&mut cx) {
                // Data that preceded the error is no longer needed.
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(error))) => return error.is_library(),
                Poll::Ready(None) | Poll::Pending => return false,
            }
        }
    }

    fn release_capacity(&self, count: usize) {
        if let Some(stream) = &self.stream {
            stream.release(count);
        }
    }
}

/// Removes surrounding white space, which must not be forwarded (RFC 9113, 8.2.1). gRPC error
/// messages sometimes end with a space, so such values are trimmed rather than rejected.
fn trim_values(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        let trimmed = value.as_bytes().trim_ascii();
        if trimmed.len() < value.len()
            && let Ok(trimmed) = HeaderValue::from_bytes(trimmed)
        {
            *value = trimmed;
        }
    }
}

impl BodySource for Http2BodyReader {
    fn step(&mut self) -> Result<Step, BodyError> {
        if self.data.is_empty() && self.state != ReadState::Done {
            // A no-op waker is enough: a caller that wants to wait calls `fill`, which polls again.
            let polled = self.poll_fill(&mut Context::from_waker(Waker::noop()));
            if let Poll::Ready(result) = polled {
                result?;
            }
        }
        Ok(match (self.data.len(), self.state) {
            (0, ReadState::Done) => Step::End,
            (0, _) => Step::Pending,
            (count, _) => Step::Data(count),
        })
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        poll_fn(|cx| self.poll_fill(cx)).await
    }

    fn data(&self, count: usize) -> &[u8] {
        &self.data[..count]
    }

    fn consume(&mut self, count: usize) {
        self.data.advance(count);
        self.release_capacity(count);
    }

    fn take(&mut self, count: usize) -> Bytes {
        self.release_capacity(count);
        self.data.split_to(count)
    }

    fn is_finished(&self) -> bool {
        self.data.is_empty()
            && match self.state {
                ReadState::Done => true,
                ReadState::Rejected(_) => false,
                ReadState::Data | ReadState::Trailers => {
                    self.stream.as_ref().is_none_or(Body::is_end_stream)
                }
            }
    }

    fn take_trailers(&mut self) -> Option<HeaderMap> {
        self.trailers.take()
    }
}

impl RequestBody for Http2BodyReader {
    fn upgrade(&mut self) {
        self.state = ReadState::Data;
    }

    fn is_untouched(&self) -> bool {
        self.data.is_empty()
    }

    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        // The response writer notices a reset.
        Poll::Pending
    }
}

/// Interim responses beyond this many bytes are dropped. They are not subject to flow control, so
/// they would pile up for a client that does not read.
const INTERIM_BYTES_MAX: usize = 128 * 1024;
/// The overhead counted for each field and each response (RFC 7541, 4.1).
const FIELD_OVERHEAD: usize = 32;

/// Writes a response to a client's stream.
#[derive(Debug)]
pub(crate) struct Http2ResponseWriter {
    stream: SendResponse<Bytes>,
    pub(crate) body_bytes: u64,
    /// The size of all interim responses so far, including dropped ones.
    interim_bytes: usize,
}

impl Http2ResponseWriter {
    pub(crate) fn new(stream: SendResponse<Bytes>) -> Self {
        Self {
            stream,
            body_bytes: 0,
            interim_bytes: 0,
        }
    }

    /// Sends the response head, and returns the sink for the body.
    pub(crate) fn send_head(
        &mut self,
        status: StatusCode,
        headers: HeaderMap,
        end_stream: bool,
    ) -> Http2BodyWriter<'_> {
        let mut response = Response::new(());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        let stream = self.stream.send_response(response, end_stream).ok();
        let ended = end_stream && stream.is_some();
        Http2BodyWriter::new(stream, ended, &mut self.body_bytes, MessageKind::Response)
    }

    /// Whether the stream was reset while its connection is still open.
    pub(crate) fn is_reset(&mut self) -> bool {
        let reset = self
            .stream
            .poll_reset(&mut Context::from_waker(Waker::noop()));
        matches!(reset, Poll::Ready(Ok(_)))
    }

    /// Ends the stream without a response.
    pub(crate) fn reset(&mut self, reason: Reason) {
        self.stream.send_reset(reason);
    }

    fn send_informational(&mut self, status: StatusCode, headers: HeaderMap) -> io::Result<()> {
        let mut response = Response::new(());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        let sent = self.stream.send_informational(response);
        sent.map_err(|_| closed())
    }
}

/// Reads the response to a request that was sent on an upstream stream.
#[derive(Debug)]
pub(crate) struct Http2ResponseReader {
    response: PendingResponse,
    body: Option<Body>,
    limits: ResponseLimits,
}

impl Http2ResponseReader {
    /// Sends a request head. Returns the response reader and the body writer, which counts the
    /// bytes that it sends in `body_bytes`.
    pub(crate) fn send_request<'a>(
        mut opener: StreamOpener,
        request: Request<()>,
        end_stream: bool,
        body_bytes: &'a mut u64,
    ) -> Result<(Self, Http2BodyWriter<'a>), h2::Error> {
        let (response, stream) = opener.send.send_request(request, end_stream)?;
        let body = Http2BodyWriter::new(Some(stream), end_stream, body_bytes, MessageKind::Request);
        let reader = Self {
            response: PendingResponse::new(opener.guard, response),
            body: None,
            limits: opener.limits,
        };
        Ok((reader, body))
    }

    /// Checks what `h2` does not.
    fn check(&self, headers: &HeaderMap) -> Result<(), HeadError> {
        // Counted as in HTTP/1.1, so that the limit means the same for both.
        let fields = headers.iter();
        let bytes = fields.map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len());
        if headers.len() > self.limits.fields || bytes.sum::<usize>() > self.limits.bytes {
            return Err(HeadError::TooLarge);
        }
        if has_invalid_name(headers) {
            return Err(HeadError::Malformed(INVALID_NAME));
        }
        Ok(())
    }

    fn framing(&self, method: &Method, status: StatusCode, headers: &HeaderMap) -> Framing {
        let bodyless = method == Method::HEAD || matches!(status.as_u16(), 100..=199 | 204 | 304);
        if bodyless || self.body.as_ref().is_none_or(Body::is_end_stream) {
            return Framing::Empty;
        }
        let length = headers.get(header::CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        match length {
            // An HTTP/1.1 client gets trailers only after chunks.
            Some(0) if expects_trailers(headers) => Framing::Chunked,
            // `h2` verifies the length.
            Some(length) => Framing::Length(length),
            None => Framing::Chunked,
        }
    }
}

/// Whether a response announces trailers, or is a gRPC response, which always has them.
fn expects_trailers(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    headers.contains_key(header::TRAILER)
        || kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

impl ResponseReader for Http2ResponseReader {
    type Body<'a> = Http2BodyReader;

    async fn read_head(
        &mut self,
        method: &Method,
        head: &mut ResponseHead,
    ) -> Result<Framing, ResponseError> {
        let (parts, body) = match poll_fn(|cx| self.response.poll_next(cx)).await {
            Ok(response) => response.into_parts(),
            Err(error) if error.is_library() && self.response.had_oversize_block() => {
                return Err(ResponseError::Malformed(HeadError::TooLarge));
            }
            Err(error) => return Err(classify_error(&error)),
        };
        self.body = body;
        self.check(&parts.headers)
            .map_err(ResponseError::Malformed)?;
        let framing = self.framing(method, parts.status, &parts.headers);
        head.status = parts.status;
        let reason = parts.status.canonical_reason().unwrap_or_default();
        head.reason = Bytes::from_static(reason.as_bytes());
        head.version = Version::HTTP_2;
        head.headers = parts.headers;
        trim_values(&mut head.headers);
        Ok(framing)
    }

    fn body(&mut self, framing: Framing) -> Http2BodyReader {
        Http2BodyReader::from_stream(self.body.take().filter(|_| framing != Framing::Empty))
    }

    fn tunnel(&mut self) -> Http2BodyReader {
        Http2BodyReader::from_stream(self.body.take())
    }
}

/// Classifies an error that occurred before the response head.
pub(super) fn classify_error(error: &h2::Error) -> ResponseError {
    if error.is_remote() && error.is_go_away() {
        // Only streams above the last stream id of the GOAWAY fail like this.
        ResponseError::NotProcessed
    } else if error.is_remote() && error.reason() == Some(Reason::REFUSED_STREAM) {
        ResponseError::Refused
    } else if error.is_remote() {
        ResponseError::StreamReset
    } else if error.is_library() {
        tracing::debug!(%error, "malformed HTTP/2 response from an upstream");
        ResponseError::Malformed(HeadError::Malformed(PROTOCOL_VIOLATION))
    } else {
        ResponseError::ConnectionClosed
    }
}

impl ResponseWriter for Http2ResponseWriter {
    type Body<'a> = Http2BodyWriter<'a>;

    async fn send_continue(&mut self) -> io::Result<()> {
        self.send_informational(StatusCode::CONTINUE, HeaderMap::new())
    }

    async fn send_interim(&mut self, head: &ResponseHead) -> io::Result<()> {
        let mut headers = HeaderMap::new();
        interim_fields(&mut headers, head);
        let fields = headers.iter();
        let sizes = fields.map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD);
        self.interim_bytes = self
            .interim_bytes
            .saturating_add(FIELD_OVERHEAD + sizes.sum::<usize>());
        if self.interim_bytes > INTERIM_BYTES_MAX {
            return Ok(());
        }
        self.send_informational(head.status, headers)
    }

    fn start_response(
        &mut self,
        request: &RequestHead,
        head: &mut ResponseHead,
        options: ResponseOptions<'_>,
    ) -> Http2BodyWriter<'_> {
        let is_empty = options.framing == Framing::Empty;
        let mut headers = HeaderMap::with_capacity(head.headers.len() + 2);
        response_fields(&mut headers, &request.method, head, options);
        let end_stream = is_empty || request.method == Method::HEAD;
        self.send_head(head.status, headers, end_stream)
    }

    fn start_tunnel(&mut self, head: &ResponseHead, upgrade: Upgrade<'_>) -> Http2BodyWriter<'_> {
        let mut headers = HeaderMap::new();
        interim_fields(&mut headers, head);
        let mut body = self.send_head(StatusCode::OK, headers, false);
        // The error code for a tunnel whose upstream fails (RFC 9113, 8.5; RFC 8441, 5).
        body.reset_reason = match upgrade {
            Upgrade::Protocol(_) => Reason::CANCEL,
            Upgrade::Connect => Reason::CONNECT_ERROR,
        };
        body
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_reset(cx).map(|_| ())
    }
}
