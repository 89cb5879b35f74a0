//! An accepted connection on one of the node's ports, plaintext or TLS.
//!
//! The handshake, its timeout and the reply to clients that do not speak TLS all run in the
//! connection's own task, when it is read or written, so the accept loop never waits.

use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::{FallibleAccept, TlsStream};

use crate::error::connection::TlsError;
use crate::error::warning_limit::WarningLimit;
use crate::port::client_identity::ClientIdentity;
use crate::port::handshake_limit::Permit;

/// The time limit for the handshake, including the reply after a failed one.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How much is read from a rejected client, so that a reset does not discard the reply.
const LINGER_BYTES_MAX: usize = 64 * 1024;

/// The content type of a handshake record, the first byte of every TLS connection (RFC 8446, 5.1).
const HANDSHAKE: u8 = 0x16;
/// The reply to a plaintext HTTP/1.1 client.
const HTTP_REJECTION: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\n\
    connection: close\r\ncontent-length: 39\r\n\r\nskein: this port speaks TLS: use https\n";
/// The reply to all other clients: a fatal `protocol_version` alert (RFC 8446, 6), which Skein's
/// own clients recognize.
const ALERT_REJECTION: &[u8] = &[0x15, 3, 1, 0, 2, 2, 70];

/// Called once if the handshake fails.
type FailureCallback = Box<dyn FnOnce() + Send>;

/// An accepted connection.
pub struct ServerStream(State, ClientIdentity);

enum State {
    Plain(TcpStream),
    Handshaking(Box<PendingHandshake>),
    Tls(Box<TlsStream<TcpStream>>),
    Closed,
}

impl ServerStream {
    /// A connection without TLS.
    pub fn plain(stream: TcpStream) -> Self {
        Self(State::Plain(stream), ClientIdentity::default())
    }

    /// A handle to the client's identity, which the handshake fills.
    pub fn client_identity(&self) -> ClientIdentity {
        self.1.clone()
    }

    /// A TLS connection. Without a handshake permit it is closed immediately.
    pub(crate) fn tls(
        stream: TcpStream,
        config: Arc<ServerConfig>,
        permit: Option<Permit>,
        on_failure: FailureCallback,
    ) -> Self {
        let Some(permit) = permit else {
            on_failure();
            return Self(State::Closed, ClientIdentity::default());
        };
        let handshake = Box::new(PendingHandshake {
            step: Step::Peek(stream),
            config,
            deadline: Box::pin(tokio::time::sleep(HANDSHAKE_TIMEOUT)),
            on_failure: Some(on_failure),
            _permit: permit,
        });
        Self(State::Handshaking(handshake), ClientIdentity::pending())
    }

    /// Drives the handshake. Once ready, the stream is either established or closed.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let State::Handshaking(handshake) = &mut self.0 {
            self.0 = match ready!(handshake.poll(context)) {
                Some(stream) => {
                    if let Some([verified, ..]) = stream.get_ref().1.peer_certificates() {
                        self.1.set(verified);
                    }
                    State::Tls(Box::new(stream))
                }
                None => State::Closed,
            };
        }
        Poll::Ready(())
    }
}

/// A connection whose handshake has not completed.
struct PendingHandshake {
    step: Step,
    config: Arc<ServerConfig>,
    deadline: Pin<Box<Sleep>>,
    on_failure: Option<FailureCallback>,
    _permit: Permit,
}

enum Step {
    /// Peeking at the first bytes to see whether they are TLS.
    Peek(TcpStream),
    Handshake(Box<FallibleAccept<TcpStream>>),
    /// Sending the rest of this reply.
    Reject(TcpStream, &'static [u8]),
    /// Discarding input until EOF, up to this many bytes.
    Linger(TcpStream, usize),
    Done,
}

impl PendingHandshake {
    /// Resolves to the established connection, or `None` if the handshake failed.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<TlsStream<TcpStream>>> {
        if self.deadline.as_mut().poll(context).is_ready() {
            // A client that sends nothing may be a health check, so only a stalled handshake
            // counts.
            if matches!(self.step, Step::Handshake(_)) {
                self.report_failure();
            }
            return Poll::Ready(None);
        }
        loop {
            match std::mem::replace(&mut self.step, Step::Done) {
                Step::Peek(stream) => {
                    let mut first = [0; 3];
                    let mut peeked = ReadBuf::new(&mut first);
                    let Poll::Ready(result) = stream.poll_peek(context, &mut peeked) else {
                        self.step = Step::Peek(stream);
                        return Poll::Pending;
                    };
                    if !matches!(result, Ok(1..)) {
                        return Poll::Ready(None);
                    }
                    self.step = self.start(stream, first);
                }
                Step::Handshake(mut accept) => match Pin::new(&mut accept).poll(context) {
                    Poll::Pending => {
                        self.step = Step::Handshake(accept);
                        return Poll::Pending;
                    }
                    Poll::Ready(Ok(stream)) => return Poll::Ready(Some(stream)),
                    Poll::Ready(Err((error, stream))) => {
                        log_failure(&error, &stream);
                        self.report_failure();
                        self.step = Step::Reject(stream, &[]);
                    }
                },
                Step::Reject(mut stream, reply) if reply.is_empty() => {
                    let Poll::Ready(_) = Pin::new(&mut stream).poll_shutdown(context) else {
                        self.step = Step::Reject(stream, reply);
                        return Poll::Pending;
                    };
                    self.step = Step::Linger(stream, LINGER_BYTES_MAX);
                }
                Step::Reject(mut stream, reply) => {
                    match Pin::new(&mut stream).poll_write(context, reply) {
                        Poll::Pending => {
                            self.step = Step::Reject(stream, reply);
                            return Poll::Pending;
                        }
                        Poll::Ready(Ok(count)) => self.step = Step::Reject(stream, &reply[count..]),
                        Poll::Ready(Err(_)) => return Poll::Ready(None),
                    }
                }
                Step::Linger(mut stream, left) => {
                    let mut scratch = [0; 1024];
                    let mut read = ReadBuf::new(&mut scratch);
                    let Poll::Ready(result) = Pin::new(&mut stream).poll_read(context, &mut read)
                    else {
                        self.step = Step::Linger(stream, left);
                        return Poll::Pending;
                    };
                    let count = read.filled().len();
                    if result.is_err() || count == 0 || count > left {
                        return Poll::Ready(None);
                    }
                    self.step = Step::Linger(stream, left - count);
                }
                Step::Done => return Poll::Ready(None),
            }
        }
    }

    fn start(&mut self, stream: TcpStream, first: [u8; 3]) -> Step {
        if first[0] == HANDSHAKE {
            let acceptor = TlsAcceptor::from(Arc::clone(&self.config));
            return Step::Handshake(Box::new(acceptor.accept(stream).into_fallible()));
        }
        self.report_failure();
        // The HTTP/2 preface looks like an HTTP/1.1 request with the method PRI.
        let reply = if first[0].is_ascii_uppercase() && &first != b"PRI" {
            HTTP_REJECTION
        } else {
            ALERT_REJECTION
        };
        Step::Reject(stream, reply)
    }

    fn report_failure(&mut self) {
        if let Some(on_failure) = self.on_failure.take() {
            on_failure();
        }
    }
}

/// Logs a failed handshake: as a warning if the operator can fix its cause.
fn log_failure(error: &io::Error, stream: &TcpStream) {
    static WARNINGS: LazyLock<WarningLimit> = LazyLock::new(WarningLimit::default);
    let from = stream.peer_addr().ok();
    let known = error.get_ref().and_then(|inner| inner.downcast_ref());
    match known.map(TlsError::from_rustls) {
        Some(error) if error.has_advice() && WARNINGS.allows(error.kind()) => {
            tracing::warn!(fault = %error, ?from, "a TLS handshake failed");
        }
        _ => tracing::debug!(fault = %error, ?from, "a TLS handshake failed"),
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let State::Plain(stream) = &mut self.0 {
            return Pin::new(stream).poll_read(context, buffer);
        }
        ready!(self.poll_open(context));
        match &mut self.0 {
            State::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
            // A failed handshake reads as EOF.
            _ => Poll::Ready(Ok(())),
        }
    }
}

fn broken_pipe() -> io::Error {
    io::Error::from(io::ErrorKind::BrokenPipe)
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let State::Plain(stream) = &mut self.0 {
            return Pin::new(stream).poll_write(context, bytes);
        }
        ready!(self.poll_open(context));
        match &mut self.0 {
            State::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
            _ => Poll::Ready(Err(broken_pipe())),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let State::Plain(stream) = &mut self.0 {
            return Pin::new(stream).poll_write_vectored(context, slices);
        }
        ready!(self.poll_open(context));
        match &mut self.0 {
            State::Tls(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            _ => Poll::Ready(Err(broken_pipe())),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            State::Plain(stream) => Pin::new(stream).poll_flush(context),
            State::Tls(stream) => Pin::new(stream).poll_flush(context),
            // Nothing was written yet.
            State::Handshaking(_) | State::Closed => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            State::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            State::Tls(stream) => Pin::new(stream).poll_shutdown(context),
            State::Handshaking(_) | State::Closed => {
                self.0 = State::Closed;
                Poll::Ready(Ok(()))
            }
        }
    }
}
