//! A TCP connection carried by a CONNECT stream (RFC 9113, 8.5), as its client sees it.
//!
//! END_STREAM is a half-close, and RST_STREAM a reset.

use std::future::poll_fn;
use std::io;

use bytes::Bytes;
use http::StatusCode;
use http2_proto::{Reason, RequestLine, Stream, StreamError};

use super::body_writer::closed;
use super::opener::StreamOpener;
use crate::net::byte_stream::{ByteSink, ByteSource};
use crate::protocol::io::ResponseError;

/// An established tunnel. Dropping it while either direction is open resets it.
#[derive(Debug)]
pub(crate) struct Tunnel {
    pub(crate) source: TunnelSource,
    pub(crate) sink: TunnelSink,
}

/// Why a tunnel was not established.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TunnelError {
    NoResponse(ResponseError),
    /// The response has this status, which is not 2xx.
    Declined(StatusCode),
}

impl From<StreamError> for TunnelError {
    fn from(error: StreamError) -> Self {
        Self::NoResponse(error.into())
    }
}

impl Tunnel {
    /// Requests a tunnel to a host and port, and waits until the peer has accepted it.
    pub(crate) async fn open(
        opener: StreamOpener<'_>,
        authority: &str,
    ) -> Result<Self, TunnelError> {
        let stream = opener
            .client
            .send_request(RequestLine::connect(authority), false, |_| ())?;
        loop {
            let status = poll_fn(|cx| stream.poll_response(cx)).await?.status;
            if status.is_success() {
                break;
            }
            if !status.is_informational() {
                return Err(TunnelError::Declined(status));
            }
        }
        let (sink, data) = (TunnelSink(stream.clone()), Bytes::new());
        let source = TunnelSource { stream, data };
        Ok(Self { source, sink })
    }

    /// Aborts both directions, and discards the data that has not been sent yet.
    pub(crate) fn reset(&self) {
        self.sink.0.reset(Reason::CONNECT_ERROR);
    }
}

/// The data that arrives on a tunnel.
#[derive(Debug)]
pub(crate) struct TunnelSource {
    stream: Stream,
    /// Received, and not yet consumed.
    data: Bytes,
}

impl ByteSource for TunnelSource {
    async fn peek(&mut self) -> io::Result<&[u8]> {
        if self.data.is_empty() {
            let data = poll_fn(|cx| self.stream.poll_data(cx)).await;
            self.data = data
                .map_err(|_| io::ErrorKind::ConnectionReset)?
                .unwrap_or_default();
        }
        Ok(&self.data)
    }

    fn consume(&mut self) {
        self.stream.release(std::mem::take(&mut self.data).len());
    }
}

/// Sends on a tunnel, no faster than the peer's window allows.
#[derive(Debug)]
pub(crate) struct TunnelSink(Stream);

impl ByteSink for TunnelSink {
    async fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let sent = poll_fn(|cx| self.0.poll_send(cx, data, false)).await;
            data = &data[sent.map_err(closed)?..];
        }
        Ok(())
    }

    async fn half_close(&mut self) -> io::Result<()> {
        self.0.finish(None).map_err(closed)
    }

    fn drain(&mut self) -> impl Future<Output = ()> {
        poll_fn(|cx| self.0.poll_drained(cx))
    }
}
