//! The write half of a connection. It joins small writes.

use std::future::poll_fn;
use std::io;
use std::mem;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncWrite, Interest};

use super::batch::Member;
use super::socket::Handover;
use super::stream::Transport;
use super::unsent;

/// Data up to this size is appended to the pending bytes, so that one system call writes both.
/// Larger data is written without a copy.
const GATHER_BYTES_MAX: usize = 16 * 1024;

/// Pending bytes are flushed when they reach this size.
const PENDING_BYTES_MAX: usize = 32 * 1024;

/// The write half of a connection. Dropping it discards what is unwritten.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(super) socket: Rc<Member>,
    /// Bytes not yet written. Call [`Writer::flush`] before waiting for a response to them.
    pub(crate) pending: Vec<u8>,
    /// The number of body bytes passed to the writer. The caller maintains it.
    pub(crate) body_bytes: u64,
    /// A close with unread input sends a reset. The peer should see the end of the stream before that.
    pub(super) shuts_down_on_drop: bool,
}

impl Writer {
    /// The number of bytes written so far. With TLS, a write counts in full once any of its records
    /// is partly sent: a request that was certainly not sent is safe to retry.
    pub(crate) fn written(&self) -> u64 {
        self.socket.written.get()
    }

    /// Writes the pending bytes and `data`. Small writes may stay pending.
    pub(crate) fn send(&mut self, mut data: &[u8]) -> impl Future<Output = io::Result<()>> {
        let is_gathered =
            data.len() <= GATHER_BYTES_MAX && self.pending.len() + data.len() < PENDING_BYTES_MAX;
        poll_fn(move |cx| {
            if !is_gathered {
                return self.poll_write(cx, &mut data);
            }
            self.pending.extend_from_slice(data);
            Poll::Ready(Ok(()))
        })
    }

    /// Writes the pending bytes.
    pub(crate) fn flush(&mut self) -> impl Future<Output = io::Result<()>> {
        poll_fn(|cx| self.poll_write(cx, &mut &[][..]))
    }

    /// Writes the pending bytes and `data`, and frees the buffer: a stream's next data may be hours away.
    pub(crate) fn flush_stream(&mut self, mut data: &[u8]) -> impl Future<Output = io::Result<()>> {
        poll_fn(move |cx| {
            self.poll_write(cx, &mut data).map_ok(|()| {
                self.pending = Vec::new();
                self.socket.outbox.take();
            })
        })
    }

    /// Flushes, or leaves the pending bytes to the end of this turn. That write may be short or fail, so
    /// the task must then call [`Writer::poll_settled`] whenever it runs, until that is ready.
    #[inline]
    pub(crate) fn poll_hand_over(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pending.is_empty() || !self.is_settled() || !self.socket.schedule_write() {
            return self.poll_write(cx, &mut &[][..]);
        }
        mem::swap(&mut self.pending, &mut self.socket.outbox.borrow_mut());
        self.socket.task.borrow_mut().clone_from(cx.waker());
        self.socket.handover.set(Handover::Queued);
        Poll::Ready(Ok(()))
    }

    /// Whether all that was handed over has been written.
    #[inline]
    pub(crate) fn is_settled(&self) -> bool {
        self.socket.handover.get() == Handover::Done
    }

    /// Whether that write has been short, or has failed.
    #[inline]
    pub(crate) fn is_behind(&self) -> bool {
        self.socket.handover.get() == Handover::Returned
    }

    /// Completes that write. If the batch succeeds, nothing wakes the task, which saves it a poll.
    #[inline]
    pub(crate) fn poll_settled(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.socket.handover.get() {
            Handover::Done => Poll::Ready(Ok(())),
            Handover::Queued | Handover::Awaited => Poll::Pending,
            Handover::Returned => self.poll_outbox(cx),
        }
    }

    /// Waits until that write is complete.
    pub(crate) fn settle(&self) -> impl Future<Output = io::Result<()>> {
        poll_fn(|cx| {
            if self.socket.handover.get() == Handover::Queued {
                self.socket.handover.set(Handover::Awaited);
                self.socket.task.borrow_mut().clone_from(cx.waker());
            }
            self.poll_settled(cx)
        })
    }

    #[cold]
    fn poll_outbox(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.handover.set(Handover::Returned);
        self.socket.write_error.take().map_or(Ok(()), Err)?;
        let written =
            self.socket
                .poll_write(cx, &mut self.socket.outbox.borrow_mut(), &mut &[][..]);
        written.map_ok(|()| self.socket.handover.set(Handover::Done))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, data: &mut &[u8]) -> Poll<io::Result<()>> {
        if !self.is_settled() {
            ready!(self.poll_outbox(cx))?;
        }
        self.socket.poll_write(cx, &mut self.pending, data)
    }

    /// Flushes, waits for capacity, and duplicates the socket, so that another thread can write to it.
    /// `None` with TLS, or if there are no descriptors left.
    pub(crate) async fn writable_socket(&mut self) -> io::Result<Option<OwnedFd>> {
        self.flush().await?;
        if self.socket.is_tls() {
            return Ok(None);
        }
        poll_fn(|cx| {
            let socket = self.socket.tcp();
            // Tokio's cached readiness does not reflect the other thread's writes.
            let duplicate = || match unsent::is_blocked(&socket) {
                true => Err(io::ErrorKind::WouldBlock.into()),
                false => Ok(socket.as_fd().try_clone_to_owned().ok()),
            };
            loop {
                ready!(socket.poll_write_ready(cx))?;
                if let Ok(copy) = socket.try_io(Interest::WRITABLE, duplicate) {
                    return Poll::Ready(Ok(copy));
                }
            }
        })
        .await
    }

    /// Shuts down the write direction cleanly, with `close_notify` over TLS.
    pub(crate) fn shutdown(&mut self) -> impl Future<Output = io::Result<()>> {
        self.shuts_down_on_drop = false;
        poll_fn(|cx| match &mut *self.socket.transport.borrow_mut() {
            Transport::Tcp(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Transport::Tls(tls) => {
                // Only the first call queues an alert.
                tls.queue_close_notify();
                tls.poll_shutdown(cx)
            }
        })
    }

    /// Makes the connection end with a reset once both halves are dropped.
    pub(crate) fn abort(&mut self) {
        self.shuts_down_on_drop = false;
        let _ = SockRef::from(&*self.socket.tcp()).set_linger(Some(Duration::ZERO));
    }

    /// Sends `close_notify` on an idle TLS connection, if the socket takes it without blocking.
    pub(crate) fn send_close_notify(&self) {
        if let Transport::Tls(tls) = &mut *self.socket.transport.borrow_mut() {
            tls.send_close_notify();
        }
    }

    /// Whether the kernel still holds written bytes that the peer's window has not allowed it to
    /// send.
    pub(crate) fn has_unsent(&self) -> bool {
        unsent::has_unsent(&self.socket.tcp())
    }

    /// Waits until the kernel has sent everything. Use it only before closing, because it slows
    /// later writes.
    pub(crate) async fn wait_sent(&self) {
        poll_fn(|cx| unsent::poll_sent(&self.socket.tcp(), cx)).await;
    }

    /// Whether a close without [`Writer::shutdown`] looks like truncation to the peer.
    pub(crate) fn needs_close_notify(&self) -> bool {
        self.socket.is_tls()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.socket.handover.set(Handover::Done);
        if self.shuts_down_on_drop {
            let _ = SockRef::from(&*self.socket.tcp()).shutdown(Shutdown::Write);
        }
    }
}
