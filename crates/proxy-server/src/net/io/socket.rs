//! What the halves of a connection share with each other, and with their worker's batches.

use std::cell::{Cell, Ref, RefCell};
use std::io::{self, IoSlice};
use std::mem;
use std::pin::pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::stream::Transport;
use super::tls::RECORD_BYTES_SMALL;

thread_local! {
    /// The destination of reads, so that a connection needs no buffer while it waits.
    static SPARE: RefCell<BytesMut> = RefCell::default();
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
    pub(super) inbox: RefCell<Inbox>,
    pub(super) outbox: RefCell<Option<Outbox>>,
    /// The task that waits for the inbox.
    pub(super) reading_task: RefCell<Waker>,
    /// The poller has reported input since the last read.
    pub(super) is_readable: Cell<bool>,
    /// See [`super::Writer::written`].
    pub(super) written: Cell<u64>,
    /// The plaintext of the TLS records of which nothing has been sent.
    encrypted: Cell<u64>,
}

/// The read that a task has left to a batch.
#[derive(Debug, Default)]
pub(super) enum Inbox {
    #[default]
    Unused,
    Wanted(ReadSize),
    Filled(io::Result<BytesMut>),
}

/// The write that a task has left to a batch.
#[derive(Debug)]
pub(super) struct Outbox {
    /// What is still unwritten.
    pub(super) bytes: Vec<u8>,
    pub(super) error: Option<io::Error>,
    pub(super) task: Waker,
    pub(super) wakes_on_success: bool,
}

impl Socket {
    pub(super) fn new(transport: Transport) -> Self {
        Self {
            transport: RefCell::new(transport),
            inbox: RefCell::default(),
            outbox: RefCell::default(),
            reading_task: RefCell::new(Waker::noop().clone()),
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
        SPARE.with_borrow_mut(|spare| {
            spare.reserve(ReadSize::Large as usize);
            // The future is stateless, so it can be recreated for each poll.
            let count = ready!(pin!(tcp.read_buf(&mut spare.limit(size))).poll(cx))?;
            match buffer.is_empty() {
                true if count > ReadSize::Large as usize / 8 => mem::swap(buffer, spare),
                true => *buffer = BytesMut::from(&spare[..]),
                false => buffer.extend_from_slice(spare),
            }
            spare.clear();
            Poll::Ready(Ok(count))
        })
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
                    let written = match (&pending[..], *data) {
                        (only, []) | ([], only) => tcp.try_write(only),
                        (first, second) => {
                            tcp.try_write_vectored(&[first, second].map(IoSlice::new))
                        }
                    };
                    match written {
                        Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                        Ok(written) => {
                            count(written as u64);
                            *data = &data[written.saturating_sub(pending.len())..];
                            pending.drain(..written.min(pending.len()));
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
    pub(super) fn fill_inbox(&self, on_input: &Waker) -> bool {
        let inbox = &mut *self.inbox.borrow_mut();
        let mut buffer = BytesMut::new();
        if let Inbox::Wanted(size) = *inbox
            && let Poll::Ready(read) = self.poll_read(on_input, &mut buffer, size)
        {
            *inbox = Inbox::Filled(read.map(|_| buffer));
            self.reading_task.borrow().wake_by_ref();
            return true;
        }
        false
    }

    /// Makes the write that a task waits for. The task itself continues a short one.
    pub(super) fn empty_outbox(&self) {
        if let Some(outbox @ Outbox { error: None, .. }) = &mut *self.outbox.borrow_mut() {
            let cx = &mut Context::from_waker(&outbox.task);
            let written = self.poll_write(cx, &mut outbox.bytes, &mut &[][..]);
            if outbox.wakes_on_success || !matches!(written, Poll::Ready(Ok(()))) {
                outbox.task.wake_by_ref();
            }
            if let Poll::Ready(Err(error)) = written {
                outbox.error = Some(error);
            }
        }
    }
}
