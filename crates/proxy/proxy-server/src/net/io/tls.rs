//! Moves TLS records between a socket and a TLS session.
//!
//! A close without `close_notify` is an error if it comes from a client or truncates a record. From
//! an upstream it is otherwise a normal close, as in nginx: the application protocol detects
//! truncation.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use tls::{Session, TlsError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The size of the record buffer, and so of the largest read.
const RECORD_BYTES_READ: usize = 64 * 1024;
/// Enough for any single record or handshake flight.
pub(super) const RECORD_BYTES_SMALL: usize = 17 * 1024;

thread_local! {
    /// The record buffer. Records are decrypted immediately, so all connections of a thread share
    /// it.
    static RECEIVE_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; RECORD_BYTES_READ].into());
}

/// A protocol negotiated by ALPN (RFC 7301).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Alpn {
    Http1,
    Http2,
}

/// Why a TLS handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// A protocol or certificate error.
    #[error("{0}")]
    Tls(#[from] TlsError),
    /// The peer closed the connection without sending anything.
    #[error("the connection was closed before the handshake")]
    ClosedBeforeStart,
    /// The connection closed or broke during the handshake.
    #[error("the connection was closed during the handshake ({0})")]
    Closed(io::Error),
}

/// A TLS connection.
#[derive(Debug)]
pub(crate) struct TlsStream {
    session: Session,
    socket: TcpStream,
    /// Whether any bytes have been received.
    has_received: bool,
}

impl TlsStream {
    /// Wraps a socket before its handshake.
    pub(super) fn new(session: Session, socket: TcpStream) -> Self {
        Self {
            session,
            socket,
            has_received: false,
        }
    }

    pub(super) fn alpn(&self) -> Option<Alpn> {
        match self.session.alpn()? {
            b"h2" => Some(Alpn::Http2),
            b"http/1.1" | b"http/1.0" | b"http/0.9" => Some(Alpn::Http1),
            _ => None,
        }
    }

    pub(super) fn session(&self) -> &Session {
        &self.session
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Processes records that have already been read from the socket.
    pub(super) fn feed(&mut self, records: &[u8], plain: &mut BytesMut) -> Result<(), TlsError> {
        self.has_received |= !records.is_empty();
        self.session
            .open(records, |piece| plain.extend_from_slice(piece))
    }

    /// Drives the handshake. Application data that follows it is appended to `plain`.
    pub(super) fn poll_handshake(
        &mut self,
        cx: &mut Context<'_>,
        plain: &mut BytesMut,
    ) -> Poll<Result<(), HandshakeError>> {
        loop {
            ready!(self.poll_flush(cx)).map_err(HandshakeError::Closed)?;
            if !self.session.is_handshaking() {
                return Poll::Ready(Ok(()));
            }
            if let Err(error) = ready!(self.poll_records(cx, plain, RECORD_BYTES_SMALL)) {
                return Poll::Ready(Err(match error.downcast::<TlsError>() {
                    Ok(cause) => HandshakeError::Tls(cause),
                    Err(_) if !self.has_received => HandshakeError::ClosedBeforeStart,
                    Err(error) => HandshakeError::Closed(error),
                }));
            }
        }
    }

    /// Reads until there is plaintext, appends it to `plain`, and returns its length. Returns 0 at
    /// the end of the stream.
    pub(super) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        plain: &mut BytesMut,
        records_max: usize,
    ) -> Poll<io::Result<usize>> {
        let before = plain.len();
        while plain.len() == before {
            if self.session.peer_has_closed() {
                return Poll::Ready(Ok(0));
            }
            match ready!(self.poll_records(cx, plain, records_max)) {
                Err(error)
                    if error.kind() == io::ErrorKind::UnexpectedEof
                        && self.session.accepts_eof() =>
                {
                    return Poll::Ready(Ok(0));
                }
                read => read?,
            }
        }
        Poll::Ready(Ok(plain.len() - before))
    }

    /// Reads once from the socket.
    fn poll_records(
        &mut self,
        cx: &mut Context<'_>,
        plain: &mut BytesMut,
        records_max: usize,
    ) -> Poll<io::Result<()>> {
        RECEIVE_BUFFER.with_borrow_mut(|buffer| {
            let records_max = records_max.min(buffer.len());
            let mut records = ReadBuf::new(&mut buffer[..records_max]);
            ready!(Pin::new(&mut self.socket).poll_read(cx, &mut records))?;
            if records.filled().is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            self.has_received = true;
            let opened = self
                .session
                .open(records.filled(), |piece| plain.extend_from_slice(piece));
            if let Err(error) = opened {
                // Send the alert, if the socket takes it without blocking.
                let _ = self.poll_flush(cx);
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, error)));
            }
            Poll::Ready(Ok(()))
        })
    }

    /// Whether an idle connection is still usable. It may have received session tickets, but
    /// nothing else.
    pub(super) fn is_quiet(&mut self) -> bool {
        RECEIVE_BUFFER.with_borrow_mut(|buffer| {
            loop {
                let count = match self.socket.try_read(buffer) {
                    Ok(count @ 1..) => count,
                    Ok(_) => return false,
                    Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
                };
                let mut silent = true;
                let opened = self.session.open(&buffer[..count], |_| silent = false);
                if opened.is_err() || !silent || self.session.peer_has_closed() {
                    return false;
                }
            }
        })
    }

    /// Encrypts `pieces` into records, which [`Self::poll_flush`] writes.
    pub(super) fn encrypt(&mut self, pieces: &[IoSlice<'_>]) {
        self.session.seal_all(pieces);
    }

    /// Whether any records are waiting to be written.
    pub(super) fn has_records(&self) -> bool {
        self.session.has_records()
    }

    /// Queues the `close_notify` alert.
    pub(super) fn queue_close_notify(&mut self) {
        self.session.send_close_notify();
    }

    /// Queues `close_notify` and writes it if the socket takes it without blocking.
    pub(super) fn send_close_notify(&mut self) {
        self.session.send_close_notify();
        self.try_flush();
    }

    /// Writes as many queued records as the socket takes without blocking.
    pub(super) fn try_flush(&mut self) {
        while self.session.has_records() {
            match self.session.write_records(&mut TryWriter(&self.socket)) {
                Ok(1..) => {}
                // The peer sees a truncated stream, as if this process had died.
                Ok(0) | Err(_) => return,
            }
        }
    }

    /// Makes one write of queued records.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let socket = &mut self.socket;
        let written = self.session.write_records(&mut PollWriter { socket, cx });
        match written {
            Ok(0) => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            Ok(count) => Poll::Ready(Ok(count)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    /// Writes all queued records.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.session.has_records() {
            ready!(self.poll_write(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Writes all queued records, then shuts down the socket's write direction.
    pub(super) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// Adapts the socket to `io::Write` without registering a waker.
struct TryWriter<'a>(&'a TcpStream);

impl io::Write for TryWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adapts the socket to `io::Write` for one poll. `Pending` becomes `WouldBlock`, and the task is
/// woken later.
struct PollWriter<'a, 'c> {
    socket: &'a mut TcpStream,
    cx: &'a mut Context<'c>,
}

impl io::Write for PollWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        pending_as_would_block(Pin::new(&mut *self.socket).poll_write(self.cx, bytes))
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        pending_as_would_block(Pin::new(&mut *self.socket).poll_write_vectored(self.cx, slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn pending_as_would_block(result: Poll<io::Result<usize>>) -> io::Result<usize> {
    match result {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}
