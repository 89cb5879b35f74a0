//! Sends a request on an upstream HTTP/2 stream, and reads its response.

use std::future::poll_fn;

use http::{Method, Version};
use http_head::{HeaderList, Token};
use http2_proto::{FieldWriter, Reason, RequestLine, Response, Stream, StreamError};

use super::body_reader::Http2BodyReader;
use super::body_writer::Http2BodyWriter;
use super::opener::{ResponseLimits, StreamOpener};
use crate::protocol::io::{ResponseError, ResponseReader};
use crate::protocol::message::{Framing, HeadError, ResponseHead};
use crate::protocol::trailers::MessageKind;

/// Reads the response to a request that was sent on an upstream stream.
#[derive(Debug)]
pub(crate) struct Http2ResponseReader {
    stream: Stream,
    limits: ResponseLimits,
}

impl Http2ResponseReader {
    /// Sends a request head with the fields that `write` adds. Returns the response reader and the
    /// body writer, which counts the bytes that it sends in `body_bytes`.
    pub(crate) fn send_request<'a>(
        opener: StreamOpener<'_>,
        line: RequestLine<'_>,
        write: impl FnOnce(&mut FieldWriter<'_>),
        end_stream: bool,
        body_bytes: &'a mut u64,
    ) -> Result<(Self, Http2BodyWriter<'a>), ResponseError> {
        let stream = opener.client.send_request(line, end_stream, write)?;
        let body = Http2BodyWriter::new(
            stream.clone().into(),
            end_stream,
            body_bytes,
            MessageKind::Request,
        );
        let limits = opener.limits;
        Ok((Self { stream, limits }, body))
    }

    /// Another writer for a request that has been sent completely.
    pub(crate) fn ended_writer<'a>(&self, body_bytes: &'a mut u64) -> Http2BodyWriter<'a> {
        Http2BodyWriter::new(
            self.stream.clone().into(),
            true,
            body_bytes,
            MessageKind::Request,
        )
    }

    /// The size is counted as in HTTP/1.1, so that the limit means the same for both.
    fn is_too_large(&self, headers: &HeaderList) -> bool {
        headers.exceeds(self.limits.fields, self.limits.bytes, ": \r\n".len())
    }

    #[inline(always)]
    fn framing(&self, method: &Method, response: &Response) -> Framing {
        let status = response.status.as_u16();
        let bodyless = method == Method::HEAD || matches!(status, 100..=199 | 204 | 304);
        if bodyless || self.stream.ended_with_head() {
            return Framing::Empty;
        }
        match response.content_length {
            // An HTTP/1.1 client gets trailers only after chunks.
            Some(0) if expects_trailers(&response.headers) => Framing::Chunked,
            Some(length) => Framing::Length(length),
            None => Framing::Chunked,
        }
    }
}

/// Whether a response announces trailers, or is a gRPC response, which always has them.
fn expects_trailers(headers: &HeaderList) -> bool {
    let kind = headers.get(Token::ContentType);
    headers.contains_key(Token::Trailer)
        || kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

impl ResponseReader for Http2ResponseReader {
    type Body<'a> = Http2BodyReader;

    async fn read_head(
        &mut self,
        method: &Method,
        head: &mut ResponseHead,
    ) -> Result<Framing, ResponseError> {
        let response = poll_fn(|cx| self.stream.poll_response(cx)).await?;
        if self.is_too_large(&response.headers) {
            return Err(ResponseError::Malformed(HeadError::TooLarge));
        }
        let framing = self.framing(method, &response);
        head.status = response.status;
        head.reason = None;
        head.version = Version::HTTP_2;
        head.headers = response.headers;
        Ok(framing)
    }

    #[inline(always)]
    fn body(&mut self, framing: Framing) -> Http2BodyReader {
        match framing {
            Framing::Empty => Http2BodyReader::paused(self.stream.clone().into()),
            _ => Http2BodyReader::new(self.stream.clone().into()),
        }
    }

    fn tunnel(&mut self) -> Http2BodyReader {
        Http2BodyReader::new(self.stream.clone().into())
    }
}

/// Classifies an error that occurred before the response head.
impl From<StreamError> for ResponseError {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::NotProcessed => Self::NotProcessed,
            StreamError::Reset(Reason::REFUSED_STREAM) => Self::Refused,
            StreamError::Reset(_) => Self::StreamReset,
            StreamError::HeadTooLarge => Self::Malformed(HeadError::TooLarge),
            StreamError::Violation(cause) => Self::Malformed(HeadError::Malformed(cause)),
            StreamError::Closed | StreamError::ConnectionClosed => Self::ConnectionClosed,
        }
    }
}
