//! Moves bytes between a socket and its HTTP/2 connection.

use std::cell::RefCell;
use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use http2_proto::{Connection, WindowBudget};
use socket2::SockRef;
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
    output: Output,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Output {
    Open,
    /// A write has failed, and the input that arrived before that is still being read.
    Discarded,
    /// The socket has ended or failed.
    Ended,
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
            output: Output::Open,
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
        if self.output == Output::Ended {
            return Poll::Ready(());
        }
        let flushed = self.poll_flush(cx);
        self.is_write_blocked = flushed.is_pending();
        match flushed {
            Poll::Ready(Ok(())) if self.connection.is_closed() => return self.poll_shutdown(cx),
            Poll::Ready(Err(error)) => {
                // A peer may have sent responses and a GOAWAY before it closed, which the poller
                // has not reported yet. After the shutdown, reading ends once it has taken those.
                tracing::debug!(%error, "a write to an HTTP/2 connection failed");
                let _ = SockRef::from(self.socket.socket()).shutdown(Shutdown::Read);
                self.output = Output::Discarded;
                cx.waker().wake_by_ref();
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
        if self.output == Output::Discarded {
            return (self.connection).poll_write(|bytes| Poll::Ready(Ok(bytes.len())));
        }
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
        if ended.is_ready() {
            self.output = Output::Ended;
        }
        ended.map(drop)
    }

    fn fail(&mut self, error: &io::Error) {
        tracing::debug!(%error, "the socket of an HTTP/2 connection failed");
        self.output = Output::Ended;
        self.connection.abort();
    }
}

impl SocketOwner for RefCell<Transport> {
    fn with_socket(&self, action: &mut dyn FnMut(&TcpStream)) {
        action(self.borrow().socket.socket());
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write as _;
    use std::time::Duration;

    use http2_proto::{RequestLine, StreamError};
    use proxy_config::compiled::Http2Options;
    use rustix::event::{PollFd, PollFlags, poll};

    use super::*;
    use crate::protocol::http2::settings;

    /// Empty SETTINGS, a 200 that ends stream 1, and a GOAWAY that names it as the last one.
    const LAST_FRAMES: [&[u8]; 3] = [
        &[0, 0, 0, 4, 0, 0, 0, 0, 0],
        &[0, 0, 1, 1, 5, 0, 0, 0, 1, 0x88],
        &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0],
    ];

    #[tokio::test]
    async fn what_a_server_sent_before_its_reset_is_read_after_a_write_has_failed() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap());
        let socket = socket.await.unwrap();
        let config = settings::shared(Http2Options::default(), 1 << 16);
        let (connection, client) = Connection::client(config);
        let send = || client.send_request(RequestLine::connect("a:1"), false, |_| ());
        let streams = [send().unwrap(), send().unwrap()];

        // Nothing is awaited until the write, so the poller cannot report the input first.
        let (mut server, _) = listener.accept().unwrap();
        server.write_all(&LAST_FRAMES.concat()).unwrap();
        let linger = SockRef::from(&server).set_linger(Some(Duration::ZERO));
        linger.unwrap();
        drop(server);
        poll(&mut [PollFd::new(&socket, PollFlags::HUP)], None).unwrap();
        let mut transport = Transport::new(connection, socket.into());
        poll_fn(|cx| {
            transport.read(cx);
            transport.poll_write(cx)
        })
        .await;

        let response = poll_fn(|cx| streams[0].poll_response(cx)).await;
        assert_eq!(response.unwrap().status, 200);
        assert_eq!(streams[1].error(), Some(StreamError::NotProcessed));
    }
}
