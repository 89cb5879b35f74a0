//! Moves bytes between a socket and its HTTP/2 connection.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use http2_proto::{Connection, WindowBudget};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::keepalive::IoActivity;
use crate::net::io::Stream;
use crate::net::tcp_state::SocketOwner;

/// The size of a read. After this much input, the task lets others run.
const READ_BYTES: usize = 64 * 1024;
/// The bytes by which all windows of a worker may grow together.
const WINDOW_BUDGET_BYTES: usize = 128 << 20;

thread_local! {
    /// A connection copies what it keeps, so one buffer serves all those of a worker.
    static READ_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
    pub(crate) static WINDOW_BUDGET: WindowBudget = WindowBudget::new(WINDOW_BUDGET_BYTES);
}

/// A connection and its socket. Its task calls [`Self::read`], then [`Self::poll_write`].
#[derive(Debug)]
pub(crate) struct Transport {
    pub(crate) connection: Connection,
    pub(crate) activity: Rc<IoActivity>,
    socket: Stream,
    /// The last write is blocked until the peer reads.
    is_write_blocked: bool,
    /// The last read stopped because too much output was waiting.
    is_read_paused: bool,
    /// The socket has ended or failed.
    is_ended: bool,
}

impl Transport {
    pub(crate) fn new(connection: Connection, socket: Stream) -> Self {
        connection.grow_windows(WINDOW_BUDGET.with(Clone::clone), Instant::now());
        Self {
            connection,
            activity: Rc::default(),
            socket,
            is_write_blocked: false,
            is_read_paused: false,
            is_ended: false,
        }
    }

    /// Fails the streams that are still open.
    pub(crate) fn into_socket(self) -> Stream {
        self.socket
    }

    pub(crate) fn is_write_blocked(&self) -> bool {
        self.is_write_blocked
    }

    /// Processes the available input, and has the task woken when there is more.
    pub(crate) fn read(&mut self, cx: &mut Context<'_>) {
        self.connection.cancel_wakeup();
        let mut total = 0;
        while self.connection.wants_input() {
            if total >= READ_BYTES {
                return cx.waker().wake_by_ref();
            }
            match self.poll_read(cx) {
                Poll::Ready(count) => total += count,
                Poll::Pending => return,
            }
        }
        self.is_read_paused = true;
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        READ_BUFFER.with_borrow_mut(|buffer| {
            let mut input = ReadBuf::new(buffer);
            match ready!(Pin::new(&mut self.socket).poll_read(cx, &mut input)) {
                Ok(()) if !input.filled().is_empty() => {
                    self.activity.note_received();
                    self.connection.receive(input.filled(), Instant::now);
                }
                Ok(()) => self.connection.abort(),
                Err(error) => self.fail(&error),
            }
            Poll::Ready(input.filled().len())
        })
    }

    /// Writes the output. Ready when the connection has closed and nothing more can be written.
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_ended {
            return Poll::Ready(());
        }
        let flushed = self.poll_flush(cx);
        self.is_write_blocked = flushed.is_pending();
        match flushed {
            Poll::Ready(Ok(())) if self.connection.is_closed() => return self.poll_shutdown(cx),
            Poll::Ready(Err(error)) => {
                // A peer may have responded before it closed.
                self.read(cx);
                self.fail(&error);
                return Poll::Ready(());
            }
            _ => {}
        }
        if std::mem::take(&mut self.is_read_paused) && self.connection.wants_input() {
            cx.waker().wake_by_ref();
        }
        self.connection.wake_on_output(cx);
        Poll::Pending
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = Pin::new(&mut self.socket);
        ready!(
            self.connection
                .poll_write(|bytes| socket.as_mut().poll_write(cx, bytes))
        )?;
        socket.poll_flush(cx)
    }

    fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // After a TCP shutdown it is impossible to detect when all data is sent, so leave the
        // shutdown to the lingering close.
        let ended = if self.socket.has_unsent() {
            self.socket.send_close_notify();
            Pin::new(&mut self.socket).poll_flush(cx)
        } else {
            Pin::new(&mut self.socket).poll_shutdown(cx)
        };
        self.is_write_blocked = ended.is_pending();
        self.is_ended = ended.is_ready();
        ended.map(drop)
    }

    fn fail(&mut self, error: &io::Error) {
        tracing::debug!(%error, "the socket of an HTTP/2 connection failed");
        self.is_ended = true;
        self.connection.abort();
    }
}

impl SocketOwner for RefCell<Transport> {
    fn with_socket(&self, action: &mut dyn FnMut(&TcpStream)) {
        action(self.borrow().socket.socket());
    }
}
