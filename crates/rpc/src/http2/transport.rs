//! The socket below h2, with paced reads and coalesced writes.
//!
//! h2 reads for as long as bytes arrive and queues every frame, and it flushes after each DATA
//! frame of a kilobyte or more. This wrapper limits the bytes read per poll and buffers writes so
//! that they leave together.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes to read before the calls, and other connections, get to run.
const READ_BYTES_MAX: usize = 64 << 10;
/// Bytes to buffer for one write. At the limit h2 waits for the socket.
const WRITE_BYTES_MAX: usize = 64 << 10;

/// A shared handle to the socket: h2 has one clone, and the connection's task the other.
pub(super) struct Transport<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    stream: S,
    /// Bytes that may still be read in this poll.
    read_allowance: usize,
    buffer: Vec<u8>,
    /// The length of the prefix of `buffer` that was written.
    written: usize,
}

impl<S> Clone for Transport<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S> Transport<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(State {
            stream,
            read_allowance: READ_BYTES_MAX,
            buffer: Vec::new(),
            written: 0,
        })))
    }

    /// Renews the allowance, at the start of a poll.
    pub(super) fn allow_reading(&self) {
        self.state().read_allowance = READ_BYTES_MAX;
    }

    fn state(&self) -> MutexGuard<'_, State<S>> {
        // Both handles belong to one task, so this never waits.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: AsyncWrite + Unpin> Transport<S> {
    /// Writes the buffered output. Must follow every poll of h2, whose own flushes do nothing.
    pub(super) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        if state.buffer.capacity() > 0 {
            ready!(state.poll_write_buffer(context))?;
            ready!(Pin::new(&mut state.stream).poll_flush(context))?;
            // An idle connection holds no buffer.
            state.buffer = Vec::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_write_buffer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            let rest = &self.buffer[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        self.buffer.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Transport<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.state();
        if state.read_allowance == 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut state.stream).poll_read(context, buffer))?;
        let count = buffer.filled().len() - before;
        state.read_allowance = state.read_allowance.saturating_sub(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Transport<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.state();
        if state.buffer.len() >= WRITE_BYTES_MAX {
            ready!(state.poll_write_buffer(context))?;
        }
        let count = bytes.len().min(WRITE_BYTES_MAX - state.buffer.len());
        state.buffer.extend_from_slice(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.state().stream).poll_shutdown(context)
    }
}
