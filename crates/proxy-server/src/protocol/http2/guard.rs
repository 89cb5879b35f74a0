//! The guard of one connection, and the socket wrapper that feeds it.
//!
//! Owns the pause: `h2` reads for as long as bytes are available and queues what it finds, so the
//! guard stops it after a batch of frames until the connection's task has emptied those queues.

pub(super) mod inbox;

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use h2::StreamId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use self::inbox::Inbox;
use super::observer::{Observer, Rejection, Role};

/// `h2`'s budget for short DATA frames, disabled. It ends the connection when it is used up, and
/// frames that arrive for a reset stream are never refunded, so any finite budget ends a healthy
/// connection sooner or later. [`BATCH_FRAMES`] bounds the memory instead.
pub(crate) const DATA_FRAME_BUDGET: usize = usize::MAX;
/// `h2` ends a connection after it has reset this many streams for the peer's errors, which bounds
/// the resets queued for a peer that does not read. The count never falls, so at half of it the
/// connection is replaced gracefully: see [`Guard::should_retire`].
pub(crate) const ERROR_RESETS_MAX: usize = 4096;
/// Reading pauses after this many HEADERS and short DATA frames. The read that reaches the limit is
/// still passed on in full.
const BATCH_FRAMES: usize = 256;

/// The state of a connection that `h2` does not track.
#[derive(Debug)]
pub(crate) struct Guard {
    observer: RefCell<Observer>,
    inbox: Inbox,
    head_bytes_max: usize,
}

impl Guard {
    /// `h2` must be given the `decoder_limit` of `head_bytes_max`.
    pub(crate) fn new(role: Role, head_bytes_max: usize) -> Rc<Self> {
        Rc::new(Self {
            observer: RefCell::new(Observer::new(role, head_bytes_max)),
            inbox: Inbox::default(),
            head_bytes_max,
        })
    }

    /// The size limit of the peer's heads and trailers.
    pub(crate) fn head_bytes_max(&self) -> usize {
        self.head_bytes_max
    }

    fn is_paused(&self) -> bool {
        self.observer.borrow().queued >= BATCH_FRAMES
    }

    /// Ends a pause. The connection's task calls this each time it is polled, before it polls `h2`.
    pub(crate) fn resume(self: &Rc<Self>) {
        if self.is_paused() {
            self.inbox.compact(self);
            self.observer.borrow_mut().queued = 0;
        }
    }

    /// Identifies the header block that has begun to arrive and is not complete.
    pub(crate) fn unfinished_block(&self) -> Option<u64> {
        self.observer.borrow().unfinished_block()
    }

    /// Notes that `h2` handed over the request of this stream.
    pub(crate) fn accepted(&self, stream: StreamId) {
        self.observer.borrow_mut().forget(stream.as_u32());
    }

    /// Reports the requests that `h2` has rejected since the last call. All others must have been
    /// [`accepted`](Self::accepted) before.
    pub(crate) fn take_rejections(&self, report: impl FnMut(Rejection)) {
        self.observer.borrow_mut().take_rejections(report);
    }

    /// Whether the connection should get no new streams, as it approaches [`ERROR_RESETS_MAX`].
    pub(crate) fn should_retire(&self) -> bool {
        self.observer.borrow().error_resets >= ERROR_RESETS_MAX / 2
    }
}

/// A socket whose bytes pass a [`Guard`].
#[derive(Debug)]
pub(crate) struct Guarded<T> {
    io: T,
    guard: Rc<Guard>,
}

impl<T> Guarded<T> {
    pub(crate) fn new(io: T, guard: Rc<Guard>) -> Self {
        Self { io, guard }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Guarded<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.guard.is_paused() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        let mut observer = self.guard.observer.borrow_mut();
        observer.received(&mut buffer.filled_mut()[before..], Instant::now);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Guarded<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write(cx, bytes))?;
        self.guard.observer.borrow_mut().sent(&bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, slices))?;
        let mut observer = self.guard.observer.borrow_mut();
        let mut left = written;
        for slice in slices {
            let count = slice.len().min(left);
            observer.sent(&slice[..count]);
            left -= count;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
