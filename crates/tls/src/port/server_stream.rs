//! An accepted connection on one of the node's ports, plaintext or TLS.
//!
//! The handshake, its timeout and the reply to clients that do not speak TLS all run in the
//! connection's own task, when it is read or written, so the accept loop never waits.

use std::future::Future;
use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::{FallibleAccept, TlsStream};

use crate::error::connection::TlsError;
use crate::error::warning_limit::WarningLimit;
use crate::port::acceptor::{Acceptor, Selection};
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
    Simulated(Box<dyn host::SimulatedStream>),
    Closed,
}

impl ServerStream {
    /// A connection without TLS.
    pub fn plain(stream: TcpStream) -> Self {
        Self(State::Plain(stream), ClientIdentity::default())
    }

    /// A connection in a simulation, which has no TLS.
    #[doc(hidden)]
    pub fn simulated(stream: Box<dyn host::SimulatedStream>) -> Self {
        Self(State::Simulated(stream), ClientIdentity::default())
    }

    /// A handle to the client's identity, which the handshake fills.
    pub fn client_identity(&self) -> ClientIdentity {
        self.1.clone()
    }

    /// Wraps a connection to a port with TLS. The handshake runs when the stream is first read or
    /// written. `on_failure` is called once if it fails, unless the client sent nothing, as a TCP
    /// health check does. Above the port's limit of handshakes, the connection is closed.
    pub fn accept(
        stream: TcpStream,
        acceptor: &Acceptor,
        on_failure: impl FnOnce() + Send + 'static,
    ) -> Self {
        // Without a peer address, the connection is already closed.
        let from = stream.peer_addr().ok();
        let permit = from.and_then(|from| acceptor.permit(from.ip()));
        if permit.is_none() && !acceptor.allows_plaintext() {
            on_failure();
            return Self(State::Closed, ClientIdentity::default());
        }
        let identity = ClientIdentity::pending();
        let handshake = Box::new(PendingHandshake {
            step: Step::Peek(stream),
            acceptor: acceptor.clone(),
            identity: identity.clone(),
            deadline: Box::pin(tokio::time::sleep(HANDSHAKE_TIMEOUT)),
            on_failure: Some(Box::new(on_failure)),
            permit,
        });
        Self(State::Handshaking(handshake), identity)
    }

    /// Registers the socket of an established connection with the calling thread's runtime.
    ///
    /// # Errors
    /// The process is out of file descriptors. The stream is then unchanged.
    pub fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let socket = match &mut self.0 {
            State::Plain(socket) => socket,
            State::Tls(stream) => stream.get_mut().0,
            State::Handshaking(_) | State::Simulated(_) | State::Closed => return Ok(()),
        };
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Drives the handshake. Once ready, the stream is either established or closed.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let State::Handshaking(handshake) = &mut self.0 {
            self.0 = ready!(handshake.poll(context));
        }
        Poll::Ready(())
    }
}

/// A connection whose handshake has not completed.
struct PendingHandshake {
    step: Step,
    acceptor: Acceptor,
    identity: ClientIdentity,
    deadline: Pin<Box<Sleep>>,
    on_failure: Option<FailureCallback>,
    /// Without one, only plaintext is served.
    permit: Option<Permit>,
}

enum Step {
    /// Peeking at the first bytes to see whether they are TLS.
    Peek(TcpStream),
    /// Reading the ClientHello, whose server name selects the certificates.
    Hello(Box<LazyConfigAcceptor<TcpStream>>),
    Handshake(Box<FallibleAccept<TcpStream>>, Selection),
    /// Sending the rest of this reply.
    Reject(TcpStream, &'static [u8]),
    /// Discarding input until EOF, up to this many bytes.
    Linger(TcpStream, usize),
    Done(State),
}

const CLOSED: Step = Step::Done(State::Closed);

/// The result of polling a [`Step`].
enum Progress {
    Pending(Step),
    Next(Step),
}

impl PendingHandshake {
    /// Resolves to the established connection, or to a closed one if the handshake failed.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<State> {
        if self.deadline.as_mut().poll(context).is_ready() {
            // A client that sends nothing may be a health check, so only a stalled handshake
            // counts.
            if matches!(self.step, Step::Hello(_) | Step::Handshake(..)) {
                self.report_failure();
            }
            return Poll::Ready(State::Closed);
        }
        let mut step = std::mem::replace(&mut self.step, CLOSED);
        loop {
            let progress = match step {
                Step::Peek(stream) => self.peek(stream, context),
                Step::Hello(hello) => self.read_hello(hello, context),
                Step::Handshake(accept, selection) => self.finish(accept, selection, context),
                Step::Reject(stream, reply) => reject(stream, reply, context),
                Step::Linger(stream, left) => linger(stream, left, context),
                Step::Done(state) => return Poll::Ready(state),
            };
            match progress {
                Progress::Next(next) => step = next,
                Progress::Pending(same) => {
                    self.step = same;
                    return Poll::Pending;
                }
            }
        }
    }

    fn peek(&mut self, stream: TcpStream, context: &mut Context<'_>) -> Progress {
        let mut first = [0; 3];
        match stream.poll_peek(context, &mut ReadBuf::new(&mut first)) {
            Poll::Pending => Progress::Pending(Step::Peek(stream)),
            Poll::Ready(Ok(1..)) => Progress::Next(self.start(stream, first)),
            Poll::Ready(_) => Progress::Next(CLOSED),
        }
    }

    fn start(&mut self, stream: TcpStream, first: [u8; 3]) -> Step {
        let is_tls = first[0] == HANDSHAKE;
        if is_tls && self.permit.is_some() {
            let reader = rustls::server::Acceptor::default();
            return Step::Hello(Box::new(LazyConfigAcceptor::new(reader, stream)));
        }
        if !is_tls && self.acceptor.allows_plaintext() {
            return Step::Done(State::Plain(stream));
        }
        self.report_failure();
        match first {
            _ if is_tls => CLOSED,
            // The HTTP/2 preface looks like an HTTP/1.1 request with the method PRI.
            [b'A'..=b'Z', ..] if &first != b"PRI" => Step::Reject(stream, HTTP_REJECTION),
            _ => Step::Reject(stream, ALERT_REJECTION),
        }
    }

    fn read_hello(
        &mut self,
        mut hello: Box<LazyConfigAcceptor<TcpStream>>,
        context: &mut Context<'_>,
    ) -> Progress {
        Progress::Next(match Pin::new(&mut *hello).poll(context) {
            Poll::Pending => return Progress::Pending(Step::Hello(hello)),
            // The key exchange and the signature come next.
            Poll::Ready(Ok(start)) if has_hung_up(&start.io) => {
                self.report_failure();
                CLOSED
            }
            Poll::Ready(Ok(start)) => {
                let selection = self.acceptor.select(start.client_hello().server_name());
                let accept = start.into_stream(selection.config.clone());
                Step::Handshake(Box::new(accept.into_fallible()), selection)
            }
            Poll::Ready(Err(error)) => match hello.take_io() {
                Some(stream) => self.fail(&error, stream),
                None => CLOSED,
            },
        })
    }

    fn finish(
        &mut self,
        mut accept: Box<FallibleAccept<TcpStream>>,
        selection: Selection,
        context: &mut Context<'_>,
    ) -> Progress {
        Progress::Next(match Pin::new(&mut accept).poll(context) {
            Poll::Pending => return Progress::Pending(Step::Handshake(accept, selection)),
            Poll::Ready(Ok(stream)) => {
                self.identity.set(selection.outcome(stream.get_ref().1));
                Step::Done(State::Tls(Box::new(stream)))
            }
            Poll::Ready(Err((error, stream))) => self.fail(&error, stream),
        })
    }

    /// rustls has already sent its alert.
    fn fail(&mut self, error: &io::Error, stream: TcpStream) -> Step {
        log_failure(error, &stream);
        self.report_failure();
        Step::Reject(stream, &[])
    }

    fn report_failure(&mut self) {
        if let Some(on_failure) = self.on_failure.take() {
            on_failure();
        }
    }
}

/// Asks the kernel, because a busy runtime learns of it late.
fn has_hung_up(stream: &TcpStream) -> bool {
    #[cfg(target_os = "linux")]
    let events = PollFlags::RDHUP;
    #[cfg(not(target_os = "linux"))]
    let events = PollFlags::HUP;
    let mut sockets = [PollFd::new(stream, events)];
    rustix::event::poll(&mut sockets, Some(&Timespec::default())) == Ok(1)
}

fn reject(mut stream: TcpStream, reply: &'static [u8], context: &mut Context<'_>) -> Progress {
    if reply.is_empty() {
        return match Pin::new(&mut stream).poll_shutdown(context) {
            Poll::Pending => Progress::Pending(Step::Reject(stream, reply)),
            Poll::Ready(_) => Progress::Next(Step::Linger(stream, LINGER_BYTES_MAX)),
        };
    }
    match Pin::new(&mut stream).poll_write(context, reply) {
        Poll::Pending => Progress::Pending(Step::Reject(stream, reply)),
        Poll::Ready(Ok(count)) => Progress::Next(Step::Reject(stream, &reply[count..])),
        Poll::Ready(Err(_)) => Progress::Next(CLOSED),
    }
}

fn linger(mut stream: TcpStream, left: usize, context: &mut Context<'_>) -> Progress {
    let mut scratch = [0; 1024];
    let mut read = ReadBuf::new(&mut scratch);
    let Poll::Ready(result) = Pin::new(&mut stream).poll_read(context, &mut read) else {
        return Progress::Pending(Step::Linger(stream, left));
    };
    let count = read.filled().len();
    if result.is_err() || count == 0 || count > left {
        return Progress::Next(CLOSED);
    }
    Progress::Next(Step::Linger(stream, left - count))
}

/// Logs a failed handshake: as a warning if the operator can fix its cause.
fn log_failure(error: &io::Error, stream: &TcpStream) {
    static WARNINGS: LazyLock<WarningLimit> = LazyLock::new(WarningLimit::default);
    let from = stream.peer_addr().ok();
    let known = error.get_ref().and_then(|inner| inner.downcast_ref());
    match known.map(TlsError::from_rustls) {
        Some(error) if error.has_advice() && WARNINGS.allows(error.kind()) => {
            tracing::warn!(%error, ?from, "a TLS handshake failed");
        }
        _ => tracing::debug!(%error, ?from, "a TLS handshake failed"),
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(context));
        match &mut self.0 {
            State::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            State::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
            State::Simulated(stream) => Pin::new(stream).poll_read(context, buffer),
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
        ready!(self.poll_open(context));
        match &mut self.0 {
            State::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            State::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
            State::Simulated(stream) => Pin::new(stream).poll_write(context, bytes),
            _ => Poll::Ready(Err(broken_pipe())),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(context));
        match &mut self.0 {
            State::Plain(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            State::Tls(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            State::Simulated(stream) => Pin::new(stream).poll_write_vectored(context, slices),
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
            State::Simulated(stream) => Pin::new(stream).poll_flush(context),
            // Nothing was written yet.
            State::Handshaking(_) | State::Closed => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            State::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            State::Tls(stream) => Pin::new(stream).poll_shutdown(context),
            State::Simulated(stream) => Pin::new(stream).poll_shutdown(context),
            State::Handshaking(_) | State::Closed => {
                self.0 = State::Closed;
                Poll::Ready(Ok(()))
            }
        }
    }
}
