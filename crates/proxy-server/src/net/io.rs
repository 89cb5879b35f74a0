//! Buffered reading and writing on a plaintext or TLS connection.
//!
//! This module sizes the buffers and coalesces small writes. It has no timeouts; callers use
//! `net::timer`.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

mod stream;
mod tls;
mod unix;
mod unsent;

pub(crate) use self::tls::Alpn;
pub(crate) use stream::Stream;
pub(crate) use tls::HandshakeError;
pub(crate) use unix::connect_unix;

use stream::Transport;
use tls::{RECORD_BYTES_SMALL, TlsStream};

/// The size of a small read.
const READ_BYTES_MIN: usize = 4 * 1024;
/// The size of a body read. Nothing more is buffered until the other side has taken it, which
/// provides back-pressure.
const READ_BYTES_BODY: usize = 64 * 1024;
/// Data up to this size is appended to the pending bytes, so that one system call writes both.
/// Larger data is written without a copy.
const GATHER_BYTES_MAX: usize = 16 * 1024;
/// Pending bytes are flushed when they reach this size.
const PENDING_BYTES_MAX: usize = 32 * 1024;

/// The read half of a connection.
#[derive(Debug)]
pub(crate) struct Reader {
    half: ReadHalf,
    /// Bytes received but not yet consumed.
    pub(crate) buffer: BytesMut,
}

#[derive(Debug)]
enum ReadHalf {
    Tcp(OwnedReadHalf),
    Tls(SharedTls),
}

/// The write half of a connection.
#[derive(Debug)]
pub(crate) struct Writer {
    half: WriteHalf,
    /// Bytes not yet written. Call [`Writer::flush`] before waiting for a response to them.
    pub(crate) pending: Vec<u8>,
    /// The number of bytes written so far. With TLS, a write counts in full once any of its records
    /// is partly sent.
    pub(crate) written: u64,
    /// The number of body bytes passed to the writer. The caller maintains it.
    pub(crate) body_bytes: u64,
}

#[derive(Debug)]
enum WriteHalf {
    Tcp(OwnedWriteHalf),
    Tls(SharedTls),
}

/// Both halves of a TLS connection share one session. They belong to one thread, and neither holds
/// a borrow while the other is polled.
type SharedTls = Rc<RefCell<TlsStream>>;

/// Splits `stream` into its halves.
fn split(stream: Stream) -> (Reader, Writer) {
    let (read, write) = match stream.transport {
        Transport::Tcp(tcp) => {
            let (read, write) = tcp.into_split();
            (ReadHalf::Tcp(read), WriteHalf::Tcp(write))
        }
        Transport::Tls(tls) => {
            let shared = Rc::new(RefCell::new(*tls));
            (ReadHalf::Tls(shared.clone()), WriteHalf::Tls(shared))
        }
    };
    let reader = Reader {
        half: read,
        buffer: stream.read_ahead,
    };
    let writer = Writer {
        half: write,
        pending: Vec::new(),
        written: 0,
        body_bytes: 0,
    };
    (reader, writer)
}

/// Joins the halves of a connection. Pending bytes must have been flushed.
pub(crate) fn reunite(reader: Reader, writer: Writer) -> Stream {
    debug_assert!(writer.pending.is_empty(), "pending bytes would be lost");
    let read_ahead = match reader.buffer.is_empty() {
        // Free the empty buffer.
        true => BytesMut::new(),
        false => reader.buffer,
    };
    let transport = match (reader.half, writer.half) {
        (ReadHalf::Tcp(read), WriteHalf::Tcp(write)) => {
            let stream = read.reunite(write);
            Transport::Tcp(stream.expect("the halves belong to one connection"))
        }
        (ReadHalf::Tls(read), WriteHalf::Tls(write)) => {
            drop(read);
            let tls = Rc::into_inner(write).expect("the halves belong to one connection");
            Transport::Tls(Box::new(tls.into_inner()))
        }
        _ => unreachable!("the halves belong to one connection"),
    };
    Stream {
        transport,
        read_ahead,
    }
}

/// Closes a connection with a TCP reset, so that the peer does not take a truncated message for a
/// complete one.
pub(crate) fn reset(reader: Reader, writer: Writer) {
    let reset_on_close = |stream: &TcpStream| {
        let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
    };
    match &reader.half {
        ReadHalf::Tcp(half) => reset_on_close(half.as_ref()),
        ReadHalf::Tls(tls) => reset_on_close(tls.borrow().socket()),
    }
    if let WriteHalf::Tcp(half) = writer.half {
        half.forget();
    }
}

/// How many bytes a read asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadSize {
    /// A head, or a body that may be small.
    Small,
    /// A body that is known to be larger than a buffer.
    Large,
}

impl Reader {
    /// Reads once into the buffer. Returns 0 at the end of the stream.
    pub(crate) async fn fill(&mut self, size: ReadSize) -> io::Result<usize> {
        poll_fn(|cx| self.poll_fill(cx, size)).await
    }

    /// The polling form of [`Reader::fill`].
    pub(crate) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        size: ReadSize,
    ) -> Poll<io::Result<usize>> {
        let bytes = match size {
            ReadSize::Small => READ_BYTES_MIN,
            ReadSize::Large => READ_BYTES_BODY,
        };
        let half = match &mut self.half {
            ReadHalf::Tcp(half) => half,
            ReadHalf::Tls(tls) => {
                // The record buffer is shared, so reading a whole record costs no memory per
                // connection.
                let records = bytes.max(RECORD_BYTES_SMALL);
                return tls.borrow_mut().poll_fill(cx, &mut self.buffer, records);
            }
        };
        // Reserve only when little capacity is left, so that repeated reads do not grow the buffer.
        if self.buffer.capacity() - self.buffer.len() < bytes / 2 {
            self.buffer.reserve(bytes);
        }
        // The future is stateless, so it can be recreated for each poll.
        pin!(half.read_buf(&mut self.buffer)).poll(cx)
    }

    /// Ready when the peer closes or resets the connection. If bytes arrive instead, such as a
    /// pipelined request, they are buffered and this stays pending.
    pub(crate) fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.buffer.is_empty() {
            return Poll::Pending;
        }
        match ready!(self.poll_fill(cx, ReadSize::Small)) {
            Ok(0) | Err(_) => Poll::Ready(()),
            Ok(_) => Poll::Pending,
        }
    }

    /// Whether an idle connection is still usable: it is open and has received nothing. Makes no
    /// system call unless the poller has seen an event.
    pub(crate) fn is_quiet(&self) -> bool {
        let is_quiet = match &self.half {
            ReadHalf::Tcp(half) => {
                let probe = half.try_read(&mut [0]);
                probe.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            }
            ReadHalf::Tls(tls) => tls.borrow_mut().is_quiet(),
        };
        is_quiet && self.buffer.is_empty()
    }

    /// The protocol negotiated by ALPN, if any.
    pub(crate) fn alpn(&self) -> Option<Alpn> {
        match &self.half {
            ReadHalf::Tcp(_) => None,
            ReadHalf::Tls(tls) => tls.borrow().alpn(),
        }
    }

    /// The local address that the peer connected to. This is `bound`, unless that is a wildcard
    /// address.
    pub(crate) fn local_address(&self, bound: SocketAddr) -> SocketAddr {
        if !bound.ip().is_unspecified() {
            return bound;
        }
        let actual = match &self.half {
            ReadHalf::Tcp(half) => half.local_addr(),
            ReadHalf::Tls(tls) => tls.borrow().socket().local_addr(),
        };
        actual.unwrap_or(bound)
    }

    /// Frees the buffer if it is empty and a body has made it large.
    pub(crate) fn shrink(&mut self) {
        if self.buffer.is_empty() && self.buffer.capacity() > 2 * READ_BYTES_MIN {
            self.buffer = BytesMut::new();
        }
    }
}

impl Writer {
    /// Writes the pending bytes and `data`. Small writes may stay pending.
    pub(crate) async fn send(&mut self, data: &[u8]) -> io::Result<()> {
        if data.len() <= GATHER_BYTES_MAX {
            self.pending.extend_from_slice(data);
            if self.pending.len() < PENDING_BYTES_MAX {
                return Ok(());
            }
            return self.flush().await;
        }
        let half = match &mut self.half {
            WriteHalf::Tcp(half) => half,
            WriteHalf::Tls(_) => return self.write_encrypted(data).await,
        };
        let mut sent = 0;
        while sent < self.pending.len() {
            let slices = [IoSlice::new(&self.pending[sent..]), IoSlice::new(data)];
            let count = nonzero(half.write_vectored(&slices).await?)?;
            self.written += count as u64;
            sent += count;
        }
        let mut rest = &data[sent - self.pending.len()..];
        self.pending.clear();
        while !rest.is_empty() {
            let count = nonzero(half.write(rest).await?)?;
            self.written += count as u64;
            rest = &rest[count..];
        }
        Ok(())
    }

    /// Writes the pending bytes.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        match &mut self.half {
            WriteHalf::Tcp(half) => {
                let mut sent = 0;
                while sent < self.pending.len() {
                    let count = nonzero(half.write(&self.pending[sent..]).await?)?;
                    self.written += count as u64;
                    sent += count;
                }
            }
            WriteHalf::Tls(_) => self.write_encrypted(&[]).await?,
        }
        self.pending.clear();
        if self.pending.capacity() > PENDING_BYTES_MAX * 2 {
            self.pending.shrink_to(PENDING_BYTES_MAX);
        }
        Ok(())
    }

    /// Flushes, waits for capacity, and duplicates the socket, so that another thread can write to it.
    /// `None` with TLS, or if there are no descriptors left.
    pub(crate) async fn writable_socket(&mut self) -> io::Result<Option<OwnedFd>> {
        self.flush().await?;
        let WriteHalf::Tcp(half) = &self.half else {
            return Ok(None);
        };
        let socket: &TcpStream = half.as_ref();
        // Tokio's cached readiness does not reflect the other thread's writes.
        let duplicate = || match unsent::is_blocked(socket) {
            true => Err(io::ErrorKind::WouldBlock.into()),
            false => Ok(socket.as_fd().try_clone_to_owned().ok()),
        };
        socket.async_io(Interest::WRITABLE, duplicate).await
    }

    /// Encrypts and writes the pending bytes, followed by `data`.
    async fn write_encrypted(&mut self, data: &[u8]) -> io::Result<()> {
        let WriteHalf::Tls(tls) = &self.half else {
            return Ok(());
        };
        let pieces = [IoSlice::new(&self.pending), IoSlice::new(data)];
        // Counted only once something is sent: a request that was certainly not sent is safe to
        // retry.
        let mut unsent = (self.pending.len() + data.len()) as u64;
        tls.borrow_mut().encrypt(&pieces);
        self.pending.clear();
        poll_fn(|cx| {
            let mut tls = tls.borrow_mut();
            while tls.has_records() {
                ready!(tls.poll_write(cx))?;
                self.written += std::mem::take(&mut unsent);
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Shuts down the write direction cleanly, with `close_notify` over TLS.
    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        match &mut self.half {
            WriteHalf::Tcp(half) => poll_fn(|cx| Pin::new(&mut *half).poll_shutdown(cx)).await,
            WriteHalf::Tls(tls) => {
                tls.borrow_mut().queue_close_notify();
                poll_fn(|cx| tls.borrow_mut().poll_shutdown(cx)).await
            }
        }
    }

    /// Sends `close_notify` on an idle TLS connection, if the socket takes it without blocking.
    pub(crate) fn send_close_notify(&self) {
        if let WriteHalf::Tls(tls) = &self.half {
            tls.borrow_mut().send_close_notify();
        }
    }

    /// Whether the kernel still holds written bytes that the peer's window has not allowed it to
    /// send.
    pub(crate) fn has_unsent(&self) -> bool {
        self.with_socket(unsent::has_unsent)
    }

    /// Waits until the kernel has sent everything. Use it only before closing, because it slows
    /// later writes.
    pub(crate) async fn wait_sent(&self) {
        poll_fn(|cx| self.with_socket(|socket| unsent::poll_sent(socket, cx))).await;
    }

    fn with_socket<T>(&self, query: impl FnOnce(&TcpStream) -> T) -> T {
        match &self.half {
            WriteHalf::Tcp(half) => query(half.as_ref()),
            WriteHalf::Tls(tls) => query(tls.borrow().socket()),
        }
    }

    /// Whether a close without [`Writer::shutdown`] looks like truncation to the peer.
    pub(crate) fn needs_close_notify(&self) -> bool {
        matches!(self.half, WriteHalf::Tls(_))
    }
}

fn nonzero(count: usize) -> io::Result<usize> {
    if count == 0 {
        return Err(io::ErrorKind::WriteZero.into());
    }
    Ok(count)
}
