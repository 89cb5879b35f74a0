//! Writes a response to a client's HTTP/2 stream.

use std::io;
use std::task::{Context, Poll};

use http::{Method, StatusCode};
use http2_proto::{FieldWriter, Reason, StreamError};

use super::any_stream::AnyStream;
use super::body_writer::{Http2BodyWriter, closed};
use crate::protocol::io::ResponseWriter;
use crate::protocol::message::{Framing, RequestHead, ResponseHead, Upgrade};
use crate::protocol::response::{ResponseOptions, interim_fields, response_fields};
use crate::protocol::trailers::MessageKind;

/// Interim responses beyond this many bytes are dropped. They are not subject to flow control, so
/// they would pile up for a client that does not read.
const INTERIM_BYTES_MAX: usize = 128 * 1024;
/// The overhead counted for each field and each response (RFC 7541, 4.1).
const FIELD_OVERHEAD: usize = 32;

/// Writes a response to a client's stream.
#[derive(Debug)]
pub(crate) struct Http2ResponseWriter {
    stream: AnyStream,
    pub(crate) body_bytes: u64,
    /// The size of all interim responses so far, including dropped ones.
    interim_bytes: usize,
}

impl Http2ResponseWriter {
    pub(crate) fn new(stream: AnyStream) -> Self {
        Self {
            stream,
            body_bytes: 0,
            interim_bytes: 0,
        }
    }

    /// Sends the response head with the fields that `write` adds, and returns the sink for the body.
    pub(crate) fn send_head(
        &mut self,
        status: StatusCode,
        end_stream: bool,
        write: impl FnOnce(&mut FieldWriter<'_>),
    ) -> Http2BodyWriter<'_> {
        // After a failure, the sink reports it.
        let is_sent = self.stream.send_response(status, end_stream, write).is_ok();
        let (stream, ended) = (self.stream.clone(), end_stream && is_sent);
        Http2BodyWriter::new(stream, ended, &mut self.body_bytes, MessageKind::Response)
    }

    /// Whether the stream was reset, rather than ended by the loss of its connection.
    pub(crate) fn is_reset(&self) -> bool {
        !matches!(
            self.stream.error(),
            None | Some(StreamError::ConnectionClosed)
        )
    }

    /// Ends the stream without a response.
    pub(crate) fn reset(&self, reason: Reason) {
        self.stream.reset(reason);
    }
}

impl ResponseWriter for Http2ResponseWriter {
    type Body<'a> = Http2BodyWriter<'a>;

    async fn send_continue(&mut self) -> io::Result<()> {
        let sent = self
            .stream
            .send_response(StatusCode::CONTINUE, false, |_| ());
        sent.map_err(closed)
    }

    async fn send_interim(&mut self, head: &ResponseHead) -> io::Result<()> {
        let fields = head.headers.iter();
        let sizes = fields.map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD);
        self.interim_bytes = self
            .interim_bytes
            .saturating_add(FIELD_OVERHEAD + sizes.sum::<usize>());
        if self.interim_bytes > INTERIM_BYTES_MAX {
            return Ok(());
        }
        let sent = self
            .stream
            .send_response(head.status, false, |out| interim_fields(out, head));
        sent.map_err(closed)
    }

    fn start_response(
        &mut self,
        request: &RequestHead,
        head: &mut ResponseHead,
        options: ResponseOptions<'_>,
    ) -> Http2BodyWriter<'_> {
        let end_stream = options.framing == Framing::Empty || request.method == Method::HEAD;
        self.send_head(head.status, end_stream, |out| {
            response_fields(out, &request.method, head, options);
        })
    }

    fn start_tunnel(&mut self, head: &ResponseHead, upgrade: Upgrade<'_>) -> Http2BodyWriter<'_> {
        let mut body = self.send_head(StatusCode::OK, false, |out| interim_fields(out, head));
        // The error code for a tunnel whose upstream fails (RFC 9113, 8.5; RFC 8441, 5).
        body.reset_reason = match upgrade {
            Upgrade::Protocol(_) => Reason::CANCEL,
            Upgrade::Connect => Reason::CONNECT_ERROR,
        };
        body
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_error(cx).map(drop)
    }
}
