//! The I/O traits for HTTP/1, on top of a connection's reader and writer.
//!
//! Chooses read sizes and frames outgoing bodies.

use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Method;
use http_head::{HeaderList, LineEnds};
use proxy_config::compiled::HttpOptions;

use super::body::{BodyDecoder, write_chunk_end, write_chunk_start};
use super::case::restore_case;
use super::framing::response_framing;
use super::half_close::HalfClose;
use super::head::{HeadLimits, parse_regular_response, parse_response, receive_head};
use super::response::{write_interim, write_response, write_upgrade_response};
use super::trailers::write_trailers;
use crate::net::io::{ReadSize, Reader, Writer};
use crate::protocol::hop_by_hop::wants_trailers;
use crate::protocol::io::{
    BodySink, BodySource, RequestBody, ResponseError, ResponseReader, ResponseWriter,
};
use crate::protocol::message::{BodyError, Framing, RequestHead, ResponseHead, Step, Upgrade};
use crate::protocol::response::ResponseOptions;
use crate::protocol::trailers::MessageKind;

/// Bodies longer than this use large reads.
const LARGE_BODY_BYTES: u64 = 16 * 1024;
/// So much input after a request is buffered in order to notice that its client has left.
const PIPELINED_BYTES_MAX: usize = 64 * 1024;

/// Reads a body from a connection.
#[derive(Debug)]
pub(crate) struct Http1BodyReader<'a> {
    reader: &'a mut Reader,
    decoder: BodyDecoder,
    read_size: ReadSize,
    /// Without it, the end of the stream cancels the request.
    half_close: Option<HalfClose>,
    /// A TLS close without `close_notify`, which is common, ends a client's side of a tunnel.
    is_client_tunnel: bool,
}

impl<'a> Http1BodyReader<'a> {
    pub(crate) fn new(reader: &'a mut Reader, framing: Framing) -> Self {
        Self {
            reader,
            decoder: BodyDecoder::new(framing),
            read_size: match framing {
                Framing::Length(length) if length <= LARGE_BODY_BYTES => ReadSize::Small,
                _ => ReadSize::Large,
            },
            half_close: None,
            is_client_tunnel: false,
        }
    }

    /// Lets the request go on if the client closes right after it.
    pub(crate) fn allow_half_close(&mut self) {
        self.half_close = Some(HalfClose::default());
    }

    fn switch_to_tunnel(&mut self) {
        self.decoder = BodyDecoder::new(Framing::UntilClose);
        self.read_size = ReadSize::Large;
    }

    /// Discards the buffered part of the body. Returns whether that was all of it, so that the
    /// connection can carry another message.
    pub(crate) fn discard_rest(&mut self) -> bool {
        while let Ok(Step::Data(count)) = self.step() {
            self.consume(count);
        }
        self.decoder.is_end()
    }
}

impl BodySource for Http1BodyReader<'_> {
    #[inline]
    fn step(&mut self) -> Result<Step, BodyError> {
        self.decoder.step(&mut self.reader.buffer)
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        match self.reader.fill(self.read_size).await {
            Ok(0) => self.decoder.at_eof(),
            Ok(_) => Ok(()),
            Err(error) if self.is_client_tunnel && error.kind() == io::ErrorKind::UnexpectedEof => {
                self.decoder.at_eof()
            }
            Err(_) => Err(BodyError::Truncated),
        }
    }

    fn data(&self, count: usize) -> &[u8] {
        &self.reader.buffer[..count]
    }

    fn consume(&mut self, count: usize) {
        self.decoder.consume(&mut self.reader.buffer, count);
    }

    fn take(&mut self, count: usize) -> Bytes {
        self.decoder.take(&mut self.reader.buffer, count)
    }

    fn is_finished(&self) -> bool {
        self.decoder.is_end()
    }

    fn take_trailers(&mut self) -> Option<HeaderList> {
        self.decoder.take_trailers()
    }
}

impl RequestBody for Http1BodyReader<'_> {
    fn upgrade(&mut self) {
        self.switch_to_tunnel();
        self.is_client_tunnel = true;
    }

    fn is_untouched(&self) -> bool {
        self.reader.buffer.is_empty()
    }

    #[inline(always)]
    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let is_end = self.decoder.is_end();
        if !is_end || self.half_close.is_none() {
            let closed = self.reader.poll_closed(cx, 0);
            if !is_end || self.reader.buffer.is_empty() {
                return closed;
            }
        }
        // A client that pipelines its requests may half-close after the last one.
        let half_close = self.half_close.get_or_insert_default();
        half_close.poll_abandoned(cx, |cx| self.reader.poll_closed(cx, PIPELINED_BYTES_MAX))
    }
}

/// Writes a body to a connection.
#[derive(Debug)]
pub(crate) struct Http1BodyWriter<'a> {
    writer: &'a mut Writer,
    framing: Framing,
    accepts_trailers: bool,
    kind: MessageKind,
    /// Whether finishing the body shuts down the write half of the connection.
    half_closes: bool,
    /// What the connection had written before this message, if that may join a batch of writes. Only a
    /// message that takes one write does, so that a slow peer stays under the timeouts of its route.
    hands_over_at: Option<u64>,
}

impl<'a> Http1BodyWriter<'a> {
    /// A writer for a request body. Trailers are always sent: a server cannot be asked about them.
    pub(crate) fn new(writer: &'a mut Writer, framing: Framing) -> Self {
        Self {
            writer,
            framing,
            accepts_trailers: true,
            kind: MessageKind::Request,
            half_closes: false,
            hands_over_at: None,
        }
    }

    /// The caller must then use [`BodySink::poll_finished`].
    pub(crate) fn allow_hand_over(&mut self) {
        self.hands_over_at = Some(self.writer.written());
    }
}

impl BodySink for Http1BodyWriter<'_> {
    async fn send(&mut self, data: &[u8], _last: bool) -> io::Result<()> {
        self.writer.body_bytes += data.len() as u64;
        if self.framing != Framing::Chunked {
            return self.writer.send(data).await;
        }
        write_chunk_start(&mut self.writer.pending, data.len());
        self.writer.send(data).await?;
        write_chunk_end(&mut self.writer.pending);
        Ok(())
    }

    async fn forward(&mut self, body: &mut impl BodySource, count: usize) -> io::Result<()> {
        self.send(body.data(count), false).await?;
        body.consume(count);
        Ok(())
    }

    fn flush(&mut self) -> impl Future<Output = io::Result<()>> {
        self.writer.flush_stream(&[])
    }

    async fn writable_socket(&mut self) -> io::Result<Option<OwnedFd>> {
        match self.framing {
            Framing::Length(_) => self.writer.writable_socket().await,
            _ => Ok(None),
        }
    }

    fn count_sent(&mut self, bytes: u64) {
        self.writer.body_bytes += bytes;
    }

    #[inline(always)]
    fn finish(&mut self, trailers: Option<HeaderList>) -> impl Future<Output = io::Result<()>> {
        if self.framing == Framing::Chunked {
            write_trailers(
                &mut self.writer.pending,
                trailers.filter(|_| self.accepts_trailers),
                self.kind,
            );
        }
        poll_fn(|cx| {
            if self.hands_over_at.take() == Some(self.writer.written()) {
                return self.writer.poll_hand_over(cx);
            }
            // These futures are stateless, so they can be recreated for each poll.
            ready!(pin!(self.writer.flush()).poll(cx))?;
            match self.half_closes {
                true => pin!(self.writer.shutdown()).poll(cx),
                false => Poll::Ready(Ok(())),
            }
        })
    }

    fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.poll_settled(cx)
    }

    fn upgrade(&mut self) {
        self.framing = Framing::UntilClose;
        (self.half_closes, self.hands_over_at) = (true, None);
    }

    async fn drain(&mut self) {
        if self.flush().await.is_ok() {
            self.writer.wait_sent().await;
        }
    }

    fn abort(&mut self) {
        self.writer.abort();
    }

    fn poll_closed(&mut self, _: &mut Context<'_>) -> Poll<()> {
        // The reader of the same connection notices a close.
        Poll::Pending
    }
}

/// Writes a response head, with names in the upstream's case if its cluster preserves that.
fn write_preserving_case(out: &mut Vec<u8>, head: &ResponseHead, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.reserve(512);
    write(out);
    if let Some(original) = &head.raw {
        restore_case(&mut out[start..], original);
    }
}

impl ResponseWriter for Writer {
    type Body<'a> = Http1BodyWriter<'a>;

    async fn send_continue(&mut self) -> io::Result<()> {
        let head = b"HTTP/1.1 100 Continue\r\n\r\n";
        self.pending.extend_from_slice(head);
        self.flush().await
    }

    async fn send_interim(&mut self, head: &ResponseHead) -> io::Result<()> {
        write_preserving_case(&mut self.pending, head, |out| write_interim(out, head));
        self.flush().await
    }

    fn start_response(
        &mut self,
        request: &RequestHead,
        head: &mut ResponseHead,
        options: ResponseOptions<'_>,
    ) -> Http1BodyWriter<'_> {
        let framing = options.framing;
        write_preserving_case(&mut self.pending, head, |out| {
            write_response(out, &request.method, head, options);
        });
        Http1BodyWriter {
            // The connection settles its writer after each request.
            hands_over_at: Some(self.written()),
            writer: self,
            framing,
            accepts_trailers: framing == Framing::Chunked && wants_trailers(&request.headers),
            kind: MessageKind::Response,
            half_closes: false,
        }
    }

    fn start_tunnel(&mut self, head: &ResponseHead, upgrade: Upgrade<'_>) -> Http1BodyWriter<'_> {
        write_preserving_case(&mut self.pending, head, |out| {
            write_upgrade_response(out, head, upgrade)
        });
        let mut body = Http1BodyWriter::new(self, Framing::UntilClose);
        body.upgrade();
        body
    }

    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

/// Reads responses from an upstream connection.
#[derive(Debug)]
pub(crate) struct Http1ResponseReader<'a> {
    pub(crate) reader: &'a mut Reader,
    pub(crate) options: &'a HttpOptions,
}

impl ResponseReader for Http1ResponseReader<'_> {
    type Body<'a>
        = Http1BodyReader<'a>
    where
        Self: 'a;

    async fn read_head(
        &mut self,
        method: &Method,
        head: &mut ResponseHead,
    ) -> Result<Framing, ResponseError> {
        let limits = HeadLimits {
            bytes_max: self.options.max_head_bytes,
            line_ends: LineEnds::Lenient,
        };
        let mut scanned = 0;
        loop {
            let parse = |bytes: &[u8], is_complete| {
                let len = match is_complete {
                    true => parse_response(bytes, self.options.max_head_fields, head)?,
                    false => parse_regular_response(bytes, self.options.max_head_fields, head)?,
                };
                head.raw = self
                    .options
                    .preserve_header_case
                    .then(|| bytes[..len].into());
                Ok(len)
            };
            if receive_head(&mut self.reader.buffer, &mut scanned, limits, parse)
                .map_err(ResponseError::Malformed)?
            {
                return response_framing(method, head).map_err(ResponseError::Malformed);
            }
            match self.reader.fill(ReadSize::Small).await {
                Ok(0) | Err(_) => return Err(ResponseError::ConnectionClosed),
                Ok(_) => {}
            }
        }
    }

    fn body(&mut self, framing: Framing) -> Http1BodyReader<'_> {
        Http1BodyReader {
            decoder: BodyDecoder::lenient(framing),
            ..Http1BodyReader::new(self.reader, framing)
        }
    }

    fn tunnel(&mut self) -> Http1BodyReader<'_> {
        let mut body = Http1BodyReader::new(self.reader, Framing::UntilClose);
        body.switch_to_tunnel();
        body
    }
}
