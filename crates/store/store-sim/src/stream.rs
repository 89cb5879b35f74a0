//! The two ends of a simulated connection.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// One direction of a connection. Only HTTP/2's flow control limits what it holds.
#[derive(Default)]
pub(crate) struct Pipe {
    /// Written during the current step.
    pub(crate) written: BytesMut,
    /// Each packet with the time when it arrives.
    pub(crate) in_flight: VecDeque<(Instant, Bytes)>,
    pub(crate) arrived: BytesMut,
    /// Whether the writer has closed it, and whether that has arrived.
    pub(crate) is_closed: bool,
    pub(crate) is_at_end: bool,
    pub(crate) reader: Option<Waker>,
}

pub(crate) struct Stream {
    pub(crate) input: Arc<Mutex<Pipe>>,
    pub(crate) output: Arc<Mutex<Pipe>>,
}

impl Stream {
    pub(crate) fn pair() -> (Self, Self) {
        let first = Self {
            input: Arc::default(),
            output: Arc::default(),
        };
        let second = Self {
            input: first.output.clone(),
            output: first.input.clone(),
        };
        (first, second)
    }
}

impl host::SimulatedStream for Stream {}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut pipe = self.input.lock();
        if pipe.arrived.is_empty() && !pipe.is_at_end {
            pipe.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let length = pipe.arrived.len().min(buffer.remaining());
        buffer.put_slice(&pipe.arrived.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.output.lock().written.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.output.lock().is_closed = true;
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.output.lock().is_closed = true;
    }
}
