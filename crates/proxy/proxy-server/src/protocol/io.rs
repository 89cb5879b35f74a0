//! Version-independent traits for reading and writing HTTP messages.
//!
//! The pipeline is generic over these traits and dispatches statically, so a request that uses
//! HTTP/1.1 on both sides pays nothing for HTTP/2. Each version implements them in its own `io`
//! module.

use std::io;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Method;
use http_head::HeaderList;

use super::message::{BodyError, Framing, HeadError, RequestHead, ResponseHead, Step, Upgrade};
use super::response::ResponseOptions;

/// A body that is being received.
pub(crate) trait BodySource {
    /// Reports what is available without waiting.
    fn step(&mut self) -> Result<Step, BodyError>;

    /// Waits until the next [`BodySource::step`] may report something new.
    async fn fill(&mut self) -> Result<(), BodyError>;

    /// The next `count` bytes, at most as many as the last step reported.
    fn data(&self, count: usize) -> &[u8];

    /// Discards `count` bytes. Only this lets the peer send more, which provides back-pressure.
    fn consume(&mut self, count: usize);

    /// Consumes the next `count` bytes and returns them without copying.
    fn take(&mut self, count: usize) -> Bytes;

    /// Whether it is certain that nothing follows the consumed data, not even trailers.
    fn is_finished(&self) -> bool;

    /// Takes the trailers of a finished body.
    fn take_trailers(&mut self) -> Option<HeaderList>;
}

/// A request body, which also reveals the state of the client.
pub(crate) trait RequestBody: BodySource {
    /// Whether no byte has arrived yet, so that the client may be waiting for 100 Continue.
    fn is_untouched(&self) -> bool;

    /// Treats everything that follows as tunnel data.
    fn upgrade(&mut self);

    /// Ready when the client has disconnected. Only meaningful once the whole body has arrived.
    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// A body that is being sent.
pub(crate) trait BodySink {
    /// Sends borrowed data; `last` means that nothing follows. Small amounts may be buffered until
    /// [`BodySink::flush`].
    async fn send(&mut self, data: &[u8], last: bool) -> io::Result<()>;

    /// Sends and consumes the next `count` bytes of `body`.
    async fn forward(&mut self, body: &mut impl BodySource, count: usize) -> io::Result<()>;

    /// Sends buffered data.
    async fn flush(&mut self) -> io::Result<()>;

    /// A duplicate of the socket, once it is flushed and writable. `None` if body data needs framing
    /// or encryption.
    async fn writable_socket(&mut self) -> io::Result<Option<OwnedFd>> {
        Ok(None)
    }

    /// Counts data that was written to [`BodySink::writable_socket`].
    fn count_sent(&mut self, _bytes: u64) {}

    /// Ends the body.
    async fn finish(&mut self, trailers: Option<HeaderList>) -> io::Result<()>;

    /// Ready once the end of a request body is written. That need not wake the task, but an error does.
    fn poll_finished(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Treats everything that follows as tunnel data.
    fn upgrade(&mut self);

    /// Waits until a tunnel holds no data that a reset would discard.
    async fn drain(&mut self) {}

    /// Makes the connection end with a reset. A stream that is dropped before its end always does.
    fn abort(&mut self) {}

    /// Ready when the peer accepts no more data. Poll this while waiting for data to send.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// Writes a response to a client.
pub(crate) trait ResponseWriter {
    type Body<'a>: BodySink
    where
        Self: 'a;

    /// Sends 100 Continue.
    async fn send_continue(&mut self) -> io::Result<()>;

    /// Sends an interim response.
    async fn send_interim(&mut self, head: &ResponseHead) -> io::Result<()>;

    /// Queues the head of the response to `request`, and returns the sink for its body.
    fn start_response(
        &mut self,
        request: &RequestHead,
        head: &mut ResponseHead,
        options: ResponseOptions<'_>,
    ) -> Self::Body<'_>;

    /// Queues the head of a response that accepts an upgrade, and returns the sink for tunnel data.
    fn start_tunnel(&mut self, head: &ResponseHead, upgrade: Upgrade<'_>) -> Self::Body<'_>;

    /// Ready when the client has disconnected, for protocols whose request body does not show it.
    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// Reads a response from an upstream.
pub(crate) trait ResponseReader {
    type Body<'a>: BodySource
    where
        Self: 'a;

    /// Waits for the next response head, final or interim, and returns the framing of its body.
    async fn read_head(
        &mut self,
        method: &Method,
        head: &mut ResponseHead,
    ) -> Result<Framing, ResponseError>;

    /// The body that follows a final head.
    fn body(&mut self, framing: Framing) -> Self::Body<'_>;

    /// The tunnel data that follows a head that accepted an upgrade.
    fn tunnel(&mut self) -> Self::Body<'_>;
}

/// Why no response head arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseError {
    /// The connection was closed or failed.
    ConnectionClosed,
    /// The response is not valid HTTP.
    Malformed(HeadError),
    /// The connection accepts no more requests, and this one was certainly not processed.
    NotProcessed,
    /// The upstream refused the stream, so the request was certainly not processed.
    Refused,
    /// The upstream reset the stream.
    StreamReset,
}
