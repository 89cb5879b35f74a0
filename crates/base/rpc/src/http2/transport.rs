//! Moves bytes between a socket and its HTTP/2 connection.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::Connection;
use super::keepalive::Keepalive;

/// Bytes to read before the calls, and other connections, get to run.
const READ_BYTES_MAX: usize = 64 << 10;

/// A connection and its socket. Each poll of its task calls [`Self::read`], then
/// [`Self::poll_closed`].
pub(super) struct Transport<S> {
    pub(super) connection: Connection,
    socket: S,
    keepalive: Keepalive,
    /// The last read stopped because too much output was waiting.
    is_read_paused: bool,
    is_flushed: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Transport<S> {
    pub(super) fn new(connection: Connection, socket: S, keepalive: Keepalive) -> Self {
        Self {
            connection,
            socket,
            keepalive,
            is_read_paused: false,
            is_flushed: true,
        }
    }

    pub(super) fn last_input(&self) -> Instant {
        self.keepalive.last_input
    }

    /// Processes the available input, and has the task woken when there is more. The end of the
    /// input is an error.
    pub(super) fn read(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.connection.cancel_wakeup();
        // Write first too: busy calls may use up the task's budget before every later write.
        let _ = self.poll_flush(context)?;
        // The connection copies what it keeps, so an idle one holds no buffer.
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES_MAX];
        let mut allowance = READ_BYTES_MAX;
        while self.connection.wants_input() {
            if allowance == 0 {
                context.waker().wake_by_ref();
                return Ok(());
            }
            let mut input = ReadBuf::uninit(&mut space[..allowance]);
            let read = Pin::new(&mut self.socket).poll_read(context, &mut input)?;
            if read.is_pending() {
                return Ok(());
            }
            if input.filled().is_empty() {
                let cause = "the peer closed the connection";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, cause));
            }
            allowance -= input.filled().len();
            self.keepalive.note_input();
            self.connection
                .receive(input.filled(), || Instant::now().into_std());
        }
        self.is_read_paused = true;
        Ok(())
    }

    /// Writes the output, and pings a silent peer. Ready when the connection has closed and all
    /// output is written.
    pub(super) fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let ping = || self.connection.ping();
        if self.keepalive.poll_timeout(context, ping).is_ready() {
            let cause = "the peer did not respond to a ping";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, cause)));
        }
        // Before the write, so that no output of another thread is missed.
        self.connection.wake_on_output(context);
        if self.poll_flush(context)?.is_ready() {
            if self.connection.is_closed() {
                return self.poll_flush(context);
            }
            self.connection.shrink();
            self.connection.shrink_output();
        }
        if std::mem::take(&mut self.is_read_paused) && self.connection.wants_input() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Writes the rest of the output, and closes the socket.
    pub(super) fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = Pin::new(&mut self.socket);
        ready!(self.connection.poll_write(|bytes| {
            self.is_flushed = false;
            socket.as_mut().poll_write(context, bytes)
        }))?;
        if !self.is_flushed {
            ready!(socket.poll_flush(context))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }
}
