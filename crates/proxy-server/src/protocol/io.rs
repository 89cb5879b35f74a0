//! The two ends of an exchange: what its flow needs of a client and of an upstream, whatever
//! version of HTTP they speak.
//!
//! Owns the traits between them. They are dispatched statically: an exchange of HTTP/1.1 on both
//! sides is compiled as if there were no other. Never knows a version; those are in the modules
//! below.

use std::io;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Method};

use crate::http::forward::headers::ResponseOptions;
use crate::http::forward::upgrade::Upgrade;
use crate::protocol::http1::{BodyError, Framing, HeadError, RequestHead, ResponseHead, Step};

pub(crate) use crate::protocol::http1::io::{
    Http1BodyReader, Http1BodyWriter, Http1ResponseReader,
};
pub(crate) use crate::protocol::http2::io::{
    Http2BodyReader, Http2ResponseReader, Http2ResponseWriter,
};

/// A body that is received.
pub(crate) trait BodySource {
    /// What is at hand of it, without waiting.
    fn step(&mut self) -> Result<Step, BodyError>;

    /// Waits until there is something else at hand.
    async fn fill(&mut self) -> Result<(), BodyError>;

    /// The next `count` bytes, at most as many as the last step told.
    fn data(&self, count: usize) -> &[u8];

    /// They were used. Only this makes room for more, which is the back-pressure.
    fn consume(&mut self, count: usize);

    /// The next `count` bytes, consumed, without a copy.
    fn take(&mut self, count: usize) -> Bytes;

    /// Whether it is known that nothing follows what was consumed, not even trailers.
    fn is_finished(&self) -> bool;

    /// The trailers of a body that is over, once.
    fn take_trailers(&mut self) -> Option<HeaderMap>;
}

/// A request's body, which tells of its client too.
pub(crate) trait RequestBody: BodySource {
    /// Whether nothing of it arrived yet: then a client that asked for it waits for 100 Continue.
    fn is_untouched(&self) -> bool;

    /// From now on, what comes is the bytes of another protocol.
    fn upgrade(&mut self);

    /// Ready when the client is gone, after all of the body was received.
    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// A body that is sent.
pub(crate) trait BodySink {
    /// Sends data that stays where it is; nothing follows the `last`. Little of it may wait until
    /// [`BodySink::flush`].
    async fn send(&mut self, data: &[u8], last: bool) -> io::Result<()>;

    /// Sends what is at hand of `body`, and consumes it.
    async fn forward(&mut self, body: &mut impl BodySource, count: usize) -> io::Result<()>;

    /// Sends what waits.
    async fn flush(&mut self) -> io::Result<()>;

    /// Ends the body.
    async fn finish(&mut self, trailers: Option<HeaderMap>) -> io::Result<()>;

    /// From now on, what is sent is the bytes of another protocol.
    fn upgrade(&mut self);

    /// Ready when the other side takes no more, for those who wait for what to send.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// The way back to a client.
pub(crate) trait ResponseWriter {
    type Body<'a>: BodySink
    where
        Self: 'a;

    /// Tells a client that waits for it to go on (100 Continue).
    async fn send_continue(&mut self) -> io::Result<()>;

    /// Sends an interim response.
    async fn send_interim(&mut self, head: &ResponseHead) -> io::Result<()>;

    /// Makes the head of the response to `request` ready; its body follows.
    fn start_response(
        &mut self,
        request: &RequestHead,
        head: &mut ResponseHead,
        options: ResponseOptions<'_>,
    ) -> Self::Body<'_>;

    /// Makes the head of an answer ready that goes over to something else; its bytes follow.
    fn start_tunnel(&mut self, head: &ResponseHead, upgrade: Upgrade<'_>) -> Self::Body<'_>;

    /// Ready when the client is gone, where its request's body does not tell.
    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// What comes from an upstream.
pub(crate) trait ResponseReader {
    type Body<'a>: BodySource
    where
        Self: 'a;

    /// Waits for the next response head, final or interim; its framing.
    async fn read_head(
        &mut self,
        method: &Method,
        head: &mut ResponseHead,
    ) -> Result<Framing, ResponseError>;

    /// The body after a final head.
    fn body(&mut self, framing: Framing) -> Self::Body<'_>;

    /// The bytes of another protocol, after the head that agreed to it.
    fn tunnel(&mut self) -> Self::Body<'_>;
}

/// Why a response head did not come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseError {
    /// The connection ended or broke.
    ConnectionClosed,
    /// What came is no HTTP.
    Malformed(HeadError),
    /// The connection takes no more requests, and surely did nothing about this one.
    NotProcessed,
    /// The upstream refused the stream, and surely did nothing about the request.
    Refused,
    /// The upstream reset the stream.
    StreamReset,
}
