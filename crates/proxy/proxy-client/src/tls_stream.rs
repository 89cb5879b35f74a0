//! Drives a TLS [`Session`] over a TCP socket.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, BytesMut};
use tls::Session;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The most that is read or encrypted at once, which bounds both buffers.
const CHUNK_BYTES: usize = 16 << 10;

/// The client side of a TLS connection.
pub(crate) struct TlsStream {
    socket: TcpStream,
    session: Session,
    /// Plaintext that has not been read.
    received: BytesMut,
    /// Records that have not been written.
    unsent: BytesMut,
}

impl TlsStream {
    pub(crate) async fn handshake(socket: TcpStream, session: Session) -> io::Result<Self> {
        let mut stream = Self {
            socket,
            session,
            received: BytesMut::new(),
            unsent: BytesMut::new(),
        };
        loop {
            poll_fn(|cx| stream.poll_send(cx)).await?;
            if !stream.session.is_handshaking() {
                return Ok(stream);
            }
            if poll_fn(|cx| stream.poll_receive(cx)).await? == 0 {
                let cause = "the server closed the connection during the TLS handshake";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, cause));
            }
        }
    }

    /// The negotiated application protocol.
    pub(crate) fn alpn(&self) -> Option<&[u8]> {
        self.session.alpn()
    }

    /// Writes all pending records.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.session.has_records() {
            self.session
                .write_records(&mut (&mut self.unsent).writer())?;
        }
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unsent.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads from the socket once, and returns the number of bytes before decryption.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_read_ready(cx))?;
        let mut chunk = [0; CHUNK_BYTES];
        let mut records = ReadBuf::new(&mut chunk);
        ready!(Pin::new(&mut self.socket).poll_read(cx, &mut records))?;
        let keep = |plaintext: &[u8]| self.received.extend_from_slice(plaintext);
        let opened = self.session.open(records.filled(), keep);
        opened.map_err(io::Error::other)?;
        Poll::Ready(Ok(records.filled().len()))
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.received.is_empty() && !self.session.peer_has_closed() {
            if ready!(self.poll_receive(cx))? == 0 {
                return Poll::Ready(match self.session.accepts_eof() {
                    true => Ok(()),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                });
            }
        }
        let count = self.received.len().min(buffer.remaining());
        buffer.put_slice(&self.received[..count]);
        self.received.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.session.seal_all(&[IoSlice::new(chunk)]);
        Poll::Ready(Ok(chunk.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The alert is queued only once, however often this is polled.
        self.session.send_close_notify();
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
