//! The read half of a connection. It holds memory only while it has unconsumed bytes.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::{io, mem};

use bytes::BytesMut;
use tokio::net::TcpStream;

use super::batch::Member;
use super::socket::ReadSize;
use super::stream::Transport;
use super::tls::Alpn;
use crate::net::tcp_state::SocketOwner;

/// The read half of a connection.
#[derive(Debug)]
pub(crate) struct Reader {
    pub(super) socket: Rc<Member>,
    /// Bytes received but not yet consumed.
    pub(crate) buffer: BytesMut,
}

impl Reader {
    /// Has batches read it after the upstreams, because its input starts new requests.
    pub(crate) fn mark_as_client(&self) {
        self.socket.is_client.set(true);
    }

    /// Reads once into the buffer. Returns 0 at the end of the stream.
    pub(crate) fn fill(&mut self, size: ReadSize) -> impl Future<Output = io::Result<usize>> {
        poll_fn(move |cx| self.poll_fill(cx, size))
    }

    /// The polling form of [`Reader::fill`].
    #[inline(always)]
    pub(crate) fn poll_fill(
        &mut self,
        cx: &Context<'_>,
        size: ReadSize,
    ) -> Poll<io::Result<usize>> {
        let socket = &self.socket;
        match socket.wanted.get() == Some(size)
            && !socket.is_readable.get()
            && socket.task.borrow().will_wake(cx.waker())
        {
            true => Poll::Pending,
            false => self.poll_socket(cx, size),
        }
    }

    fn poll_socket(&mut self, cx: &Context<'_>, size: ReadSize) -> Poll<io::Result<usize>> {
        if let Some(read) = self.socket.inbox.take() {
            return Poll::Ready(read.map(|bytes| self.append(bytes)));
        }
        let on_input = self.socket.on_input();
        let read = self.socket.poll_read(
            on_input.unwrap_or_else(|| cx.waker()),
            &mut self.buffer,
            size,
        );
        self.socket
            .wanted
            .set((read.is_pending() && on_input.is_some()).then_some(size));
        if read.is_pending() {
            self.shrink();
            self.socket.task.borrow_mut().clone_from(cx.waker());
        }
        read
    }

    /// Returns the number of `bytes`.
    #[inline(always)]
    pub(super) fn append(&mut self, mut bytes: BytesMut) -> usize {
        let count = bytes.len();
        match self.buffer.is_empty() {
            true => mem::swap(&mut self.buffer, &mut bytes),
            false => self.buffer.extend_from_slice(&bytes),
        }
        count
    }

    /// Ready when the peer closes or resets the connection. Bytes that arrive before that are buffered.
    /// Once there are more than `buffered_max`, this stays pending.
    pub(crate) fn poll_closed(&mut self, cx: &Context<'_>, buffered_max: usize) -> Poll<()> {
        while self.buffer.len() <= buffered_max {
            if let Ok(0) | Err(_) = ready!(self.poll_fill(cx, ReadSize::Small)) {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    /// Whether an idle connection is still usable: it is open and has received nothing. Makes no
    /// system call unless the poller has seen an event.
    pub(crate) fn is_quiet(&self) -> bool {
        let is_quiet = match &mut *self.socket.transport.borrow_mut() {
            Transport::Tcp(tcp) => tcp
                .try_read(&mut [0])
                .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock),
            Transport::Tls(tls) => tls.is_quiet(),
        };
        is_quiet && self.buffer.is_empty() && self.socket.inbox.borrow().is_none()
    }

    /// Wakes `waker` when an idle connection receives something or closes, unless it is read before.
    pub(crate) fn wake_on_input(&self, waker: &Waker) {
        // The socket has one waker, so the next read must register its own again.
        self.socket.wanted.set(None);
        let cx = &mut Context::from_waker(waker);
        if self.socket.tcp().poll_read_ready(cx).is_ready() {
            waker.wake_by_ref();
        }
    }

    /// The protocol negotiated by ALPN, if any.
    pub(crate) fn alpn(&self) -> Option<Alpn> {
        match &*self.socket.transport.borrow() {
            Transport::Tcp(_) => None,
            Transport::Tls(tls) => tls.alpn(),
        }
    }

    /// The local address that the peer connected to. This is `bound`, unless that is a wildcard
    /// address.
    pub(crate) fn local_address(&self, bound: SocketAddr) -> SocketAddr {
        match bound.ip().is_unspecified() {
            true => self.socket.tcp().local_addr().unwrap_or(bound),
            false => bound,
        }
    }

    /// The socket's owner, until the halves are dropped or joined.
    pub(crate) fn socket_owner(&self) -> Weak<dyn SocketOwner> {
        Rc::<Member>::downgrade(&self.socket)
    }

    /// Frees the buffer if it is empty.
    pub(crate) fn shrink(&mut self) {
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
        }
    }
}

impl SocketOwner for Member {
    fn with_socket(&self, action: &mut dyn FnMut(&TcpStream)) {
        action(&self.socket.tcp());
    }
}
