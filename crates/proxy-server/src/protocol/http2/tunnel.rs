//! A TCP connection carried by a CONNECT stream (RFC 9113, 8.5), as its client sees it.
//!
//! END_STREAM is a half-close, and RST_STREAM a reset.

use std::future::poll_fn;
use std::io;

use bytes::Bytes;
use h2::{Reason, SendStream};
use http::{Method, Request, StatusCode, Uri, Version};

use super::body_writer::{closed, poll_capacity};
use super::guard::inbox::{Body, PendingResponse};
use super::io::classify_error;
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

/// The head of a CONNECT request. `None` if `authority` is not a host and port.
pub(crate) fn connect_request(authority: &str) -> Option<Request<()>> {
    let mut request = Request::new(());
    *request.method_mut() = Method::CONNECT;
    *request.uri_mut() = Uri::builder().authority(authority).build().ok()?;
    *request.version_mut() = Version::HTTP_2;
    Some(request)
}

impl Tunnel {
    /// Sends `request`, and waits until the peer has accepted it.
    pub(crate) async fn open(
        mut opener: StreamOpener,
        request: Request<()>,
    ) -> Result<Self, TunnelError> {
        let sent = opener.send.send_request(request, false);
        let (response, stream) =
            sent.map_err(|_| TunnelError::NoResponse(ResponseError::NotProcessed))?;
        let pending = PendingResponse::new(opener.guard, response);
        loop {
            let response = poll_fn(|cx| pending.poll_next(cx)).await;
            let response =
                response.map_err(|error| TunnelError::NoResponse(classify_error(&error)))?;
            let status = response.status();
            let Some(body) = response.into_body() else {
                continue;
            };
            if !status.is_success() {
                return Err(TunnelError::Declined(status));
            }
            let data = Bytes::new();
            return Ok(Self {
                source: TunnelSource { body, data },
                sink: TunnelSink(stream),
            });
        }
    }

    /// Aborts both directions, and discards the data that has not been sent yet.
    pub(crate) fn reset(&mut self) {
        self.sink.0.send_reset(Reason::CONNECT_ERROR);
    }
}

/// The data that arrives on a tunnel.
#[derive(Debug)]
pub(crate) struct TunnelSource {
    body: Body,
    /// Received, and not yet consumed.
    data: Bytes,
}

impl ByteSource for TunnelSource {
    async fn peek(&mut self) -> io::Result<&[u8]> {
        while self.data.is_empty() {
            match poll_fn(|cx| self.body.poll_data(cx)).await {
                Some(Ok(data)) => self.data = data,
                Some(Err(_)) => return Err(io::ErrorKind::ConnectionReset.into()),
                None => break,
            }
        }
        Ok(&self.data)
    }

    fn consume(&mut self) {
        self.body.release(std::mem::take(&mut self.data).len());
    }
}

/// Sends on a tunnel, no faster than the peer's window allows.
#[derive(Debug)]
pub(crate) struct TunnelSink(SendStream<Bytes>);

impl ByteSink for TunnelSink {
    async fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        let stream = &mut self.0;
        while !data.is_empty() {
            stream.reserve_capacity(data.len());
            let capacity = match stream.capacity() {
                0 => poll_fn(|cx| poll_capacity(stream, cx)).await?,
                capacity => capacity,
            };
            let (frame, rest) = data.split_at(capacity.min(data.len()));
            let sent = stream.send_data(Bytes::copy_from_slice(frame), false);
            sent.map_err(|_| closed())?;
            data = rest;
        }
        Ok(())
    }

    async fn half_close(&mut self) -> io::Result<()> {
        self.0.send_data(Bytes::new(), true).map_err(|_| closed())
    }
}
