//! An unsplit connection, as used during handshakes and by HTTP/2.
//!
//! Reads return any read-ahead bytes first. Writes are not coalesced.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use ::tls::Session;
use bytes::{Buf, BytesMut};
use smallvec::SmallVec;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::tls::{Alpn, HandshakeError, RECORD_BYTES_SMALL, TlsStream};

/// The most plaintext that one write encrypts and queues.
const ENCRYPT_BYTES_MAX: usize = 64 * 1024;

/// A plaintext or TLS connection. Unlike its halves, it is `Send`.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(super) transport: Transport,
    /// Bytes received but not yet consumed.
    pub(super) read_ahead: BytesMut,
}

#[derive(Debug)]
pub(super) enum Transport {
    Tcp(TcpStream),
    Tls(Box<TlsStream>),
}

impl Transport {
    pub(super) fn socket(&self) -> &TcpStream {
        match self {
            Self::Tcp(tcp) => tcp,
            Self::Tls(tls) => tls.socket(),
        }
    }
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self {
            transport: Transport::Tcp(stream),
            read_ahead: BytesMut::new(),
        }
    }
}

impl Stream {
    /// Wraps a plaintext connection from which `read_ahead` has already been read.
    pub(crate) fn with_read_ahead(stream: TcpStream, read_ahead: BytesMut) -> Self {
        Self {
            transport: Transport::Tcp(stream),
            read_ahead,
        }
    }

    /// Runs the TLS handshake. `records` are bytes that have already been read from the socket.
    pub(crate) async fn handshake(
        stream: TcpStream,
        records: &[u8],
        session: Session,
    ) -> Result<Self, HandshakeError> {
        let mut tls = Box::new(TlsStream::new(session, stream));
        let mut read_ahead = BytesMut::new();
        if let Err(error) = tls.feed(records, &mut read_ahead) {
            // Send the alert.
            tls.try_flush();
            return Err(error.into());
        }
        poll_fn(|cx| tls.poll_handshake(cx, &mut read_ahead)).await?;
        Ok(Self {
            transport: Transport::Tls(tls),
            read_ahead,
        })
    }

    /// The protocol negotiated by ALPN, if any.
    pub(crate) fn alpn(&self) -> Option<Alpn> {
        match &self.transport {
            Transport::Tcp(_) => None,
            Transport::Tls(tls) => tls.alpn(),
        }
    }

    /// The TLS session, if this is a TLS connection.
    pub(crate) fn session(&self) -> Option<&Session> {
        match &self.transport {
            Transport::Tcp(_) => None,
            Transport::Tls(tls) => Some(tls.session()),
        }
    }

    /// Whether this is a TLS connection.
    pub(crate) fn is_tls(&self) -> bool {
        self.session().is_some()
    }

    /// See [`super::Writer::send_close_notify`].
    pub(crate) fn send_close_notify(&mut self) {
        if let Transport::Tls(tls) = &mut self.transport {
            tls.send_close_notify();
        }
    }

    /// See [`super::Writer::has_unsent`].
    pub(crate) fn has_unsent(&self) -> bool {
        super::unsent::has_unsent(self.socket())
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        self.transport.socket()
    }

    /// Ready when data arrives or the connection closes. May also be ready spuriously.
    pub(crate) fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.read_ahead.is_empty() {
            return Poll::Ready(());
        }
        // The next read reports any error.
        self.socket().poll_read_ready(cx).map(drop)
    }

    fn drain_read_ahead(&mut self, buffer: &mut ReadBuf<'_>) {
        let count = self.read_ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.read_ahead[..count]);
        self.read_ahead.advance(count);
        if self.read_ahead.is_empty() {
            self.read_ahead = BytesMut::new();
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.read_ahead.is_empty() {
            match &mut this.transport {
                Transport::Tcp(stream) => return Pin::new(stream).poll_read(cx, buffer),
                Transport::Tls(tls) => {
                    ready!(tls.poll_fill(cx, &mut this.read_ahead, RECORD_BYTES_SMALL))?;
                }
            }
        }
        this.drain_read_ahead(buffer);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.transport {
            // `send` skips the kernel's checks for files, which `writev` runs.
            Transport::Tcp(stream) => Pin::new(stream).poll_write(cx, bytes),
            Transport::Tls(_) => self.poll_write_vectored(cx, &[IoSlice::new(bytes)]),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let tls = match &mut self.transport {
            Transport::Tcp(stream) => return Pin::new(stream).poll_write_vectored(cx, slices),
            Transport::Tls(tls) => tls,
        };
        // Flush earlier records first, so that they cannot accumulate.
        ready!(tls.poll_flush(cx))?;
        let mut capacity = ENCRYPT_BYTES_MAX;
        let mut pieces = SmallVec::<IoSlice<'_>, 16>::new();
        for slice in slices {
            let count = slice.len().min(capacity);
            pieces.push(IoSlice::new(&slice[..count]));
            capacity -= count;
        }
        tls.encrypt(&pieces);
        // This may stay pending; a caller that needs the data sent flushes.
        let _ = tls.poll_flush(cx)?;
        Poll::Ready(Ok(ENCRYPT_BYTES_MAX - capacity))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.transport {
            Transport::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Transport::Tls(tls) => tls.poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.transport {
            Transport::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Transport::Tls(tls) => {
                // Only the first call queues an alert.
                tls.queue_close_notify();
                tls.poll_shutdown(cx)
            }
        }
    }
}
