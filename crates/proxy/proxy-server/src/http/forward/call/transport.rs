//! Sends a call's request on one connection or stream, and reads the whole response.

use std::future::pending;
use std::io;

use bytes::BytesMut;
use http::StatusCode;
use http_head::HeaderList;
use proxy_client::{Error, Response};
use tokio::time::Instant;

use super::request::CallRequest;
use crate::cluster::{Connection, Negotiated, StreamSlot, Upstream};
use crate::http::forward::reuse::{UpstreamReuse, reuse_after};
use crate::protocol::http1::io::{Http1BodyWriter, Http1ResponseReader};
use crate::protocol::http2::Http2ResponseReader;
use crate::protocol::io::{BodySink, BodySource, ResponseError, ResponseReader};
use crate::protocol::message::{BodyError, HeadError, ResponseHead, Step};

/// Why an exchange has no complete response.
#[derive(Debug, Clone, Copy)]
pub(super) enum ExchangeError {
    Head(ResponseError),
    Body(BodyError),
    /// The response body exceeds the call's limit.
    TooLarge,
}

impl From<ExchangeError> for Error {
    fn from(error: ExchangeError) -> Self {
        match error {
            ExchangeError::TooLarge => Self::BodyTooLarge,
            ExchangeError::Body(cause) => {
                Self::InvalidResponse(format!("the response is incomplete: {cause}"))
            }
            ExchangeError::Head(ResponseError::Malformed(cause)) => {
                Self::InvalidResponse(format!("the response is invalid: {cause}"))
            }
            ExchangeError::Head(ResponseError::NotProcessed | ResponseError::Refused) => {
                Self::Failed("the endpoint refused the request".to_owned())
            }
            ExchangeError::Head(ResponseError::ConnectionClosed | ResponseError::StreamReset) => {
                Self::Failed(
                    "the endpoint closed the connection or stream before it responded".to_owned(),
                )
            }
        }
    }
}

/// One attempt of a call.
pub(super) struct Exchange<'a> {
    pub(super) upstream: &'a Upstream,
    pub(super) endpoint: usize,
    pub(super) request: &'a CallRequest,
    pub(super) body_bytes_max: usize,
}

/// A response, and what it leaves of an HTTP/1.1 connection.
struct Received {
    response: Response,
    reuse: UpstreamReuse,
}

impl Exchange<'_> {
    pub(super) async fn run(&self, transport: Negotiated) -> Result<Response, ExchangeError> {
        match transport {
            Negotiated::Http1(connection) => self.over_http1(connection).await,
            Negotiated::Http2(slot) => self.over_http2(slot).await,
        }
    }

    /// Returns the connection to its pool afterwards if it can be reused.
    async fn over_http1(&self, mut connection: Box<Connection>) -> Result<Response, ExchangeError> {
        let upstream = self.upstream;
        self.request.write_http1(&mut connection.writer.pending);
        let mut reader = Http1ResponseReader {
            reader: &mut connection.reader,
            options: &upstream.cluster.http_options,
        };
        let mut writer = Http1BodyWriter::new(&mut connection.writer, self.request.framing());
        let result = self.transfer(&mut writer, &mut reader).await;
        match result.as_ref().map(|received| received.reuse) {
            Ok(UpstreamReuse::Yes { until }) if connection.reader.buffer.is_empty() => {
                connection.reusable_until = until;
                let endpoint = &upstream.endpoints[self.endpoint];
                upstream.release(endpoint, connection, Instant::now());
            }
            _ => {
                drop(connection);
                upstream.wake_one();
            }
        }
        result.map(|received| received.response)
    }

    async fn over_http2(&self, slot: StreamSlot) -> Result<Response, ExchangeError> {
        let request = self.request;
        let line = request.http2_line(self.upstream.cluster.tls.is_some());
        let (end_stream, mut body_bytes) = (request.body.is_empty(), 0);
        let sent = Http2ResponseReader::send_request(
            slot.opener(),
            line,
            |out| request.write_http2(out),
            end_stream,
            &mut body_bytes,
        );
        let (mut reader, mut writer) = sent.map_err(ExchangeError::Head)?;
        let received = self.transfer(&mut writer, &mut reader).await?;
        Ok(received.response)
    }

    /// Sends the body while it reads, because an endpoint may respond without reading it.
    async fn transfer(
        &self,
        writer: &mut impl BodySink,
        reader: &mut impl ResponseReader,
    ) -> Result<Received, ExchangeError> {
        let mut is_sent = false;
        let sending = async {
            // After a failure, the reader reports either a response or the cause.
            is_sent = self.send_body(writer).await.is_ok();
            pending().await
        };
        let mut received = tokio::select! {
            biased;
            never = sending => never,
            received = self.receive(reader) => received?,
        };
        if !is_sent {
            received.reuse = UpstreamReuse::No;
        }
        Ok(received)
    }

    async fn send_body(&self, writer: &mut impl BodySink) -> io::Result<()> {
        if !self.request.body.is_empty() {
            writer.send(&self.request.body, true).await?;
        }
        writer.finish(None).await
    }

    async fn receive(&self, reader: &mut impl ResponseReader) -> Result<Received, ExchangeError> {
        let mut head = ResponseHead::default();
        let framing = loop {
            let framing = reader.read_head(&self.request.method, &mut head).await;
            let framing = framing.map_err(ExchangeError::Head)?;
            if head.status == StatusCode::SWITCHING_PROTOCOLS {
                let error = HeadError::Malformed("unsolicited upgrade");
                return Err(ExchangeError::Head(ResponseError::Malformed(error)));
            }
            if !head.status.is_informational() {
                break framing;
            }
        };
        let reuse = reuse_after(&head, framing);
        let (mut source, mut body) = (reader.body(framing), BytesMut::new());
        loop {
            match source.step().map_err(ExchangeError::Body)? {
                Step::Data(count) if count > self.body_bytes_max - body.len() => {
                    return Err(ExchangeError::TooLarge);
                }
                Step::Data(count) => {
                    body.extend_from_slice(source.data(count));
                    source.consume(count);
                }
                Step::Pending => source.fill().await.map_err(ExchangeError::Body)?,
                Step::End => break,
            }
        }
        let to_http = |fields: HeaderList| fields.to_http().ok_or(ExchangeError::TooLarge);
        let response = Response {
            status: head.status,
            headers: to_http(head.headers)?,
            body: body.freeze(),
            trailers: to_http(source.take_trailers().unwrap_or_default())?,
        };
        Ok(Received { response, reuse })
    }
}
