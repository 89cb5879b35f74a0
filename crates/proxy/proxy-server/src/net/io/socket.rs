//! What the halves of a connection share with each other, and with their worker's batches.

use std::cell::{Cell, Ref, RefCell};
use std::io::{self, IoSlice};
use std::mem;
use std::mem::MaybeUninit;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use tokio::io::Interest;
use tokio::net::TcpStream;

use super::stream::Transport;
use super::tls::RECORD_BYTES_SMALL;

thread_local! {
    /// The destination of large reads, so that a connection needs no buffer while it waits.
    static SPARE: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// How many bytes a read asks for. Nothing more is buffered until they have been taken, which provides
/// back-pressure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadSize {
    /// A head, or a small body.
    Small = 4 * 1024,
    /// A body that may be large, or a stream.
    Large = 64 * 1024,
}

/// A connection that has been split.
#[derive(Debug)]
pub(super) struct Socket {
    pub(super) transport: RefCell<Transport>,
    /// The read that the task has left to a batch, and its result.
    pub(super) wanted: Cell<Option<ReadSize>>,
    pub(super) inbox: RefCell<Option<io::Result<BytesMut>>>,
    /// The poller has reported input since the last read.
    pub(super) is_readable: Cell<bool>,
    /// The write that the task has left to a batch, what is unwritten of it, and why it has failed.
    pub(super) handover: Cell<Handover>,
    pub(super) outbox: RefCell<Vec<u8>>,
    pub(super) write_error: RefCell<Option<io::Error>>,
    /// Both halves belong to one task at a time.
    pub(super) task: RefCell<Waker>,
    /// See [`super::Writer::written`].
    pub(super) written: Cell<u64>,
    /// The plaintext of the TLS records of which nothing has been sent.
    encrypted: Cell<u64>,
}

/// The state of the outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Handover {
    /// It is empty.
    Done,
    /// The batch wakes the task only if its write is short or fails.
    Queued,
    /// The batch wakes the task in any case.
    Awaited,
    /// The task must continue the write, or take its error.
    Returned,
}

impl Socket {
    pub(super) fn new(transport: Transport) -> Self {
        Self {
            transport: RefCell::new(transport),
            inbox: RefCell::default(),
            outbox: RefCell::default(),
            wanted: Cell::new(None),
            handover: Cell::new(Handover::Done),
            write_error: RefCell::default(),
            task: RefCell::new(Waker::noop().clone()),
            is_readable: Cell::new(false),
            written: Cell::new(0),
            encrypted: Cell::new(0),
        }
    }

    pub(super) fn tcp(&self) -> Ref<'_, TcpStream> {
        Ref::map(self.transport.borrow(), Transport::socket)
    }

    pub(super) fn is_tls(&self) -> bool {
        matches!(*self.transport.borrow(), Transport::Tls(_))
    }

    /// Reads once, and appends to `buffer`. Returns 0 at the end of the stream.
    pub(super) fn poll_read(
        &self,
        waker: &Waker,
        buffer: &mut BytesMut,
        size: ReadSize,
    ) -> Poll<io::Result<usize>> {
        self.is_readable.set(false);
        let (cx, size) = (&mut Context::from_waker(waker), size as usize);
        let tcp = &mut *self.transport.borrow_mut();
        let tcp = match tcp {
            Transport::Tcp(tcp) => tcp,
            // The record buffer is shared, so reading a whole record costs no memory per connection.
            Transport::Tls(tls) => return tls.poll_fill(cx, buffer, size.max(RECORD_BYTES_SMALL)),
        };
        loop {
            ready!(tcp.poll_read_ready(cx))?;
            if let Some(read) = try_read(tcp, buffer, size) {
                return Poll::Ready(read);
            }
        }
    }

    /// Writes `pending` and then `data`, and removes from both what needs no further call.
    pub(super) fn poll_write(
        &self,
        cx: &mut Context<'_>,
        pending: &mut Vec<u8>,
        data: &mut &[u8],
    ) -> Poll<io::Result<()>> {
        let count = |bytes: u64| self.written.update(|total| total + bytes);
        match &mut *self.transport.borrow_mut() {
            Transport::Tcp(tcp) => {
                while !pending.is_empty() || !data.is_empty() {
                    let written = try_write(tcp, pending, data);
                    match written {
                        Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                        Ok(written) => {
                            count(written as u64);
                            *data = &data[written.saturating_sub(pending.len())..];
                            match written < pending.len() {
                                true => drop(pending.drain(..written)),
                                false => pending.clear(),
                            }
                        }
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                            ready!(tcp.poll_write_ready(cx))?
                        }
                        Err(error) => return Poll::Ready(Err(error)),
                    }
                }
            }
            Transport::Tls(tls) => {
                if let bytes @ 1.. = pending.len() + data.len() {
                    tls.encrypt(&[&pending[..], mem::take(data)].map(IoSlice::new));
                    pending.clear();
                    self.encrypted.update(|total| total + bytes as u64);
                }
                while tls.has_records() {
                    ready!(tls.poll_write(cx))?;
                    count(self.encrypted.take());
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Makes the read that a task waits for, and returns whether it has woken that task. Otherwise the
    /// next input wakes `on_input`.
    #[inline(always)]
    pub(super) fn fill_inbox(&self, on_input: &Waker) -> bool {
        let Some(size) = self.wanted.get() else {
            return false;
        };
        let mut buffer = BytesMut::new();
        // The poller has reported the socket, so asking it again would be wasted.
        let read = match &*self.transport.borrow() {
            Transport::Tcp(tcp) => try_read(tcp, &mut buffer, size as usize),
            Transport::Tls(_) => None,
        };
        let Poll::Ready(read) =
            read.map_or_else(|| self.poll_read(on_input, &mut buffer, size), Poll::Ready)
        else {
            return false;
        };
        self.wanted.set(None);
        *self.inbox.borrow_mut() = Some(read.map(|_| buffer));
        self.task.borrow().wake_by_ref();
        true
    }

    /// Makes the write that the task has left, unless it has taken it back.
    #[inline(always)]
    pub(super) fn empty_outbox(&self) {
        let (Handover::Queued | Handover::Awaited) = self.handover.get() else {
            return;
        };
        let cx = &mut Context::from_waker(Waker::noop());
        let next = match self.poll_write(cx, &mut self.outbox.borrow_mut(), &mut &[][..]) {
            Poll::Ready(Ok(())) => Handover::Done,
            Poll::Ready(Err(error)) => {
                self.write_error.replace(Some(error));
                Handover::Returned
            }
            Poll::Pending => Handover::Returned,
        };
        if (self.handover.replace(next), next) != (Handover::Queued, Handover::Done) {
            self.task.borrow().wake_by_ref();
        }
    }
}

#[inline(always)]
fn try_write(tcp: &TcpStream, first: &[u8], second: &[u8]) -> io::Result<usize> {
    // Only a write that blocks concerns the poller.
    if second.is_empty()
        && let sent = send(tcp, first, SendFlags::NOSIGNAL)
        && sent != Err(Errno::AGAIN)
    {
        return Ok(sent?);
    }
    tcp.try_write_vectored(&[first, second].map(IoSlice::new))
}

/// Appends up to `size` bytes to `buffer`. `None` if there is no input.
#[inline(always)]
fn try_read(tcp: &TcpStream, buffer: &mut BytesMut, size: usize) -> Option<io::Result<usize>> {
    let mut read = None;
    let _ = tcp.try_io(Interest::READABLE, || {
        let received = match size <= ReadSize::Small as usize {
            true => read_small(tcp, buffer),
            false => read_large(tcp, buffer),
        };
        read = Some(received).filter(|it| *it != Err(Errno::AGAIN));
        match received {
            // A short read has emptied the socket, so the next one waits for the poller.
            Ok(count) if (1..size).contains(&count) => Err(io::ErrorKind::WouldBlock.into()),
            Err(Errno::AGAIN) => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(()),
        }
    });
    read.map(|read| Ok(read?))
}

#[inline(always)]
fn read_small(tcp: &TcpStream, buffer: &mut BytesMut) -> Result<usize, Errno> {
    let mut space = [MaybeUninit::uninit(); ReadSize::Small as usize];
    let ((bytes, _), count) = recv(tcp, &mut space, RecvFlags::empty())?;
    append(buffer, bytes);
    Ok(count)
}

fn read_large(tcp: &TcpStream, buffer: &mut BytesMut) -> Result<usize, Errno> {
    SPARE.with_borrow_mut(|spare| {
        spare.reserve_exact(ReadSize::Large as usize);
        let (count, _) = recv(tcp, spare_capacity(spare), RecvFlags::empty())?;
        match buffer.is_empty() && count > ReadSize::Large as usize / 8 {
            // This changes the owner of the memory, and copies nothing.
            true => *buffer = Bytes::from(mem::take(spare)).into(),
            false => append(buffer, spare),
        }
        spare.clear();
        Ok(count)
    })
}

#[inline(always)]
fn append(buffer: &mut BytesMut, bytes: &[u8]) {
    if buffer.is_empty() {
        *buffer = BytesMut::with_capacity(bytes.len());
    }
    buffer.extend_from_slice(bytes);
}
