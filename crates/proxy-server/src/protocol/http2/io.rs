//! The ends that are streams of HTTP/2.
//!
//! Owns the flow control of one stream: what is received makes room for more only when it was
//! passed on, and no more is sent than the other side has room for. The frames are the crate
//! `h2`'s.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes};
use h2::Reason;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};

use crate::http::forward::headers::{Closing, interim_fields, response_fields};
use crate::http::forward::upgrade::Switch;
use crate::net::timer::Progress;
use crate::protocol::http1::{
    BodyFault, Framing, HeadFault, RequestHead, ResponseHead, Step, TrailersOf,
};
use crate::protocol::http2::{
    Body, INVALID_NAME, Opener, PendingResponse, ResponseLimits, has_invalid_name,
};
use crate::protocol::io::{FromClient, FromUpstream, HeadEnd, Source, ToClient};

pub(crate) use crate::protocol::http2::body_writer::Streaming;
use crate::protocol::http2::body_writer::closed;

/// What is wrong with a body whose stream we have reset ourselves.
const AGAINST_RULES: &str = "it breaks the rules of HTTP/2";

/// A body that arrives on a stream.
#[derive(Debug)]
pub(crate) struct Streamed {
    /// `None`: nothing of it is wanted.
    stream: Option<Body>,
    data: Bytes,
    trailers: Option<HeaderMap>,
    next: Next,
}

/// What a stream brings next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Data,
    Trailers,
    Nothing,
    /// The trailers were refused for this reason.
    Refused(&'static str),
}

impl Streamed {
    pub(crate) fn new(stream: Body) -> Self {
        Self::response(Some(stream))
    }

    /// One whose bytes are not of the request, and wait until both sides agreed about them.
    pub(crate) fn held(stream: Body) -> Self {
        Self {
            next: Next::Nothing,
            ..Self::response(Some(stream))
        }
    }

    fn response(stream: Option<Body>) -> Self {
        Self {
            next: if stream.as_ref().is_none_or(Body::is_end_stream) {
                Next::Nothing
            } else {
                Next::Data
            },
            stream,
            data: Bytes::new(),
            trailers: None,
        }
    }

    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyFault>> {
        let broken = |error: h2::Error| match error.is_library() {
            true => BodyFault::Malformed(AGAINST_RULES),
            false if error.is_reset() => BodyFault::Reset,
            false => BodyFault::Truncated,
        };
        let Some(stream) = &self.stream else {
            return Poll::Ready(Ok(()));
        };
        while self.next == Next::Data {
            match ready!(stream.poll_data(cx)) {
                Some(data) => {
                    self.data = data.map_err(broken)?;
                    if !self.data.is_empty() {
                        return Poll::Ready(Ok(()));
                    }
                }
                None => self.next = Next::Trailers,
            }
        }
        if self.next == Next::Trailers {
            self.trailers = ready!(stream.poll_trailers(cx)).map_err(broken)?;
            self.trailers.iter_mut().for_each(trim_values);
            self.next = match &self.trailers {
                Some(all) if stream.is_oversize(all) => Next::Refused("the trailers are too large"),
                Some(all) if has_invalid_name(all) => Next::Refused(INVALID_NAME),
                _ => Next::Nothing,
            };
        }
        Poll::Ready(match self.next {
            Next::Refused(why) => Err(BodyFault::Malformed(why)),
            _ => Ok(()),
        })
    }

    /// Whether the peer may still be sending it.
    pub(crate) fn is_arriving(&self) -> bool {
        self.next == Next::Data && !self.is_over()
    }

    /// Reads to the end of the body or to an error, and drops the data.
    pub(crate) async fn discard(&mut self, heard: &Progress) {
        loop {
            self.consume(self.data.len());
            if self.more().await.is_err() || self.data.is_empty() {
                return;
            }
            heard.mark();
        }
    }

    /// Whether what came on the stream breaks the rules of HTTP/2, so that it is or must be reset.
    pub(crate) fn broke_rules(&self) -> bool {
        let Some(stream) = &self.stream else {
            return false;
        };
        if matches!(self.next, Next::Refused(_)) {
            return true;
        }
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            match stream.poll_data(&mut cx) {
                // It came before that, and nobody wants it any more.
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(error))) => return error.is_library(),
                Poll::Ready(None) | Poll::Pending => return false,
            }
        }
    }

    fn make_room(&self, count: usize) {
        if let Some(stream) = &self.stream {
            stream.release(count);
        }
    }
}

/// A space at an end is none of a value's, and may not be passed on (RFC 9113, 8.2.1). The messages of gRPC's
/// errors end with one now and then, so it is cut off and nothing is refused for it.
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

impl Source for Streamed {
    fn step(&mut self) -> Result<Step, BodyFault> {
        if self.data.is_empty() && self.next != Next::Nothing {
            // What is at hand comes without being waited for. Whoever waits asks `more`, which
            // looks again, so nobody needs to be woken by this.
            let looked = self.poll_more(&mut Context::from_waker(Waker::noop()));
            if let Poll::Ready(result) = looked {
                result?;
            }
        }
        Ok(match (self.data.len(), self.next) {
            (0, Next::Nothing) => Step::End,
            (0, _) => Step::More,
            (count, _) => Step::Data(count),
        })
    }

    async fn more(&mut self) -> Result<(), BodyFault> {
        poll_fn(|cx| self.poll_more(cx)).await
    }

    fn data(&self, count: usize) -> &[u8] {
        &self.data[..count]
    }

    fn consume(&mut self, count: usize) {
        self.data.advance(count);
        self.make_room(count);
    }

    fn take(&mut self, count: usize) -> Bytes {
        self.make_room(count);
        self.data.split_to(count)
    }

    fn is_over(&self) -> bool {
        self.data.is_empty()
            && match self.next {
                Next::Nothing => true,
                Next::Refused(_) => false,
                Next::Data | Next::Trailers => self.stream.as_ref().is_none_or(Body::is_end_stream),
            }
    }

    fn take_trailers(&mut self) -> Option<HeaderMap> {
        self.trailers.take()
    }
}

impl FromClient for Streamed {
    fn switch(&mut self) {
        self.next = Next::Data;
    }

    fn is_untouched(&self) -> bool {
        self.data.is_empty()
    }

    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        // A reset is seen by whoever answers.
        Poll::Pending
    }
}

/// Interim answers beyond so many bytes are left out: no window holds them back, so they would pile up for a client
/// that does not read.
const INTERIM_BYTES_MAX: usize = 128 * 1024;
/// What a field, or an answer without one, takes beside its text (RFC 7541, 4.1).
const FIELD_OVERHEAD: usize = 32;

/// The way back to a client on its stream.
#[derive(Debug)]
pub(crate) struct Responding {
    stream: SendResponse<Bytes>,
    /// Bytes of body sent.
    pub(crate) sent: u64,
    /// Bytes of interim answers that came.
    interim: usize,
}

impl Responding {
    pub(crate) fn new(stream: SendResponse<Bytes>) -> Self {
        Self {
            stream,
            sent: 0,
            interim: 0,
        }
    }

    /// Begins a response, with which the stream ends if `whole`.
    pub(crate) fn head(
        &mut self,
        status: StatusCode,
        headers: HeaderMap,
        whole: bool,
    ) -> Streaming<'_> {
        let mut response = Response::new(());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        let stream = self.stream.send_response(response, whole).ok();
        let ended = whole && stream.is_some();
        Streaming::new(stream, ended, &mut self.sent, TrailersOf::Answer)
    }

    /// Whether the stream was reset, and its connection goes on.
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

    fn informational(&mut self, status: StatusCode, headers: HeaderMap) -> io::Result<()> {
        let mut response = Response::new(());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        let sent = self.stream.send_informational(response);
        sent.map_err(|_| closed())
    }
}

/// A request on its stream to an upstream, whose response is awaited.
#[derive(Debug)]
pub(crate) struct Asked {
    response: PendingResponse,
    body: Option<Body>,
    limits: ResponseLimits,
}

impl Asked {
    /// Sends a request's head; `whole`: it has no body. What sends the body needs a place for the
    /// number of bytes sent.
    pub(crate) fn new<'a>(
        mut opener: Opener,
        request: Request<()>,
        whole: bool,
        sent: &'a mut u64,
    ) -> Result<(Self, Streaming<'a>), h2::Error> {
        let (response, stream) = opener.send.send_request(request, whole)?;
        let body = Streaming::new(Some(stream), whole, sent, TrailersOf::Request);
        let asked = Self {
            response: PendingResponse::new(opener.guard, response),
            body: None,
            limits: opener.limits,
        };
        Ok((asked, body))
    }

    /// Checks what `h2` does not.
    fn check(&self, headers: &HeaderMap) -> Result<(), HeadFault> {
        // Counted as in HTTP/1.1, so that the limit means the same for both.
        let fields = headers.iter();
        let bytes = fields.map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len());
        if headers.len() > self.limits.fields || bytes.sum::<usize>() > self.limits.bytes {
            return Err(HeadFault::TooLarge);
        }
        if has_invalid_name(headers) {
            return Err(HeadFault::Malformed(INVALID_NAME));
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
            // `h2` sees to it that it is true.
            Some(length) => Framing::Length(length),
            None => Framing::Chunked,
        }
    }
}

/// Whether a response announces trailers, or is one of gRPC, which always has them.
fn expects_trailers(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    headers.contains_key(header::TRAILER)
        || kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

impl FromUpstream for Asked {
    type Body<'a> = Streamed;

    async fn head(&mut self, method: &Method, head: &mut ResponseHead) -> Result<Framing, HeadEnd> {
        let (parts, body) = match poll_fn(|cx| self.response.poll_next(cx)).await {
            Ok(response) => response.into_parts(),
            Err(error) if error.is_library() && self.response.had_oversize_block() => {
                return Err(HeadEnd::Malformed(HeadFault::TooLarge));
            }
            Err(error) => return Err(end_of(&error)),
        };
        self.body = body;
        self.check(&parts.headers).map_err(HeadEnd::Malformed)?;
        let framing = self.framing(method, parts.status, &parts.headers);
        head.status = parts.status;
        let reason = parts.status.canonical_reason().unwrap_or_default();
        head.reason = Bytes::from_static(reason.as_bytes());
        head.version = Version::HTTP_2;
        head.headers = parts.headers;
        trim_values(&mut head.headers);
        Ok(framing)
    }

    fn body(&mut self, framing: Framing) -> Streamed {
        Streamed::response(self.body.take().filter(|_| framing != Framing::Empty))
    }

    fn tunnel(&mut self) -> Streamed {
        Streamed::response(self.body.take())
    }
}

/// What an error means for a request whose response has not begun.
fn end_of(error: &h2::Error) -> HeadEnd {
    if error.is_remote() && error.is_go_away() {
        // Only streams above the last one that the upstream looked at end like this.
        HeadEnd::Unsent
    } else if error.is_remote() && error.reason() == Some(Reason::REFUSED_STREAM) {
        HeadEnd::Refused
    } else if error.is_remote() {
        HeadEnd::StreamReset
    } else if error.is_library() {
        tracing::debug!(%error, "an upstream's answer is malformed");
        HeadEnd::Malformed(HeadFault::Malformed("it breaks the rules of HTTP/2"))
    } else {
        HeadEnd::Reset
    }
}

impl ToClient for Responding {
    type Body<'a> = Streaming<'a>;

    async fn go_on(&mut self) -> io::Result<()> {
        self.informational(StatusCode::CONTINUE, HeaderMap::new())
    }

    async fn interim(&mut self, head: &ResponseHead) -> io::Result<()> {
        let mut headers = HeaderMap::new();
        interim_fields(&mut headers, head);
        let fields = headers.iter();
        let sizes = fields.map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD);
        self.interim = self
            .interim
            .saturating_add(FIELD_OVERHEAD + sizes.sum::<usize>());
        if self.interim > INTERIM_BYTES_MAX {
            return Ok(());
        }
        self.informational(head.status, headers)
    }

    fn begin(
        &mut self,
        request: &RequestHead,
        head: &mut ResponseHead,
        closing: Closing<'_>,
    ) -> Streaming<'_> {
        let whole = closing.framing == Framing::Empty;
        let mut headers = HeaderMap::with_capacity(head.headers.len() + 2);
        response_fields(&mut headers, &request.method, head, closing);
        let whole = whole || request.method == Method::HEAD;
        self.head(head.status, headers, whole)
    }

    fn switch(&mut self, head: &ResponseHead, to: Switch<'_>) -> Streaming<'_> {
        let mut headers = HeaderMap::new();
        interim_fields(&mut headers, head);
        let mut streaming = self.head(StatusCode::OK, headers, false);
        // What a connection that broke is told by (RFC 9113, 8.5; RFC 8441, 5).
        streaming.fault = match to {
            Switch::Protocol(_) => Reason::CANCEL,
            Switch::Connect => Reason::CONNECT_ERROR,
        };
        streaming
    }

    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_reset(cx).map(|_| ())
    }
}
