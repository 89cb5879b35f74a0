//! The handle of the task that owns the socket.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use crate::client::Client;
use crate::config::Config;
use crate::error::{ConnectionError, Reason, StreamError};
use crate::growth::WindowBudget;
use crate::message::Request;
use crate::sharing::{AnyThread, OneThread, Sharing};
use crate::state::{Growth, Phase, Role, State};
use crate::stream::Stream;

/// One side of a connection. Dropping it fails the streams that are still open.
#[derive(Debug)]
pub struct Connection<S: Sharing = OneThread>(S);

/// A stream that a client has opened.
#[derive(Debug)]
pub enum Incoming<S: Sharing = OneThread> {
    /// A request. The client may have reset its stream already.
    Request(Box<Request>, Stream<S>),
    /// The request head was malformed, and its stream has been reset.
    Malformed,
}

impl Connection {
    /// The server side of a new connection.
    pub fn server(config: Config) -> Self {
        Self(OneThread::new(State::new(Role::Server, config)))
    }

    /// The client side of a new connection, and the handle that opens its streams.
    pub fn client(config: Config) -> (Self, Client) {
        let state = OneThread::new(State::new(Role::Client, config));
        (Self(state.clone()), Client(state))
    }

    /// A handle for keepalive PINGs.
    pub fn pinger(&self) -> Pinger {
        Pinger(self.0.clone())
    }
}

impl Connection<AnyThread> {
    /// Like [`Connection::server`], with handles that are `Send`.
    pub fn shared_server(config: Config) -> Self {
        Self(AnyThread::new(State::new(Role::Server, config)))
    }

    /// Like [`Connection::client`], with handles that are `Send`.
    pub fn shared_client(config: Config) -> (Self, Client<AnyThread>) {
        let state = AnyThread::new(State::new(Role::Client, config));
        (Self(state.clone()), Client(state))
    }
}

impl<S: Sharing> Connection<S> {
    /// Lets the windows grow within `budget`. Call it once, just before the first write.
    pub fn grow_windows(&self, budget: WindowBudget, now: Instant) {
        self.0.state().growth = Growth::new(budget, now);
    }

    /// Drops received trailers at once. Flow control does not limit their memory.
    pub fn discard_trailers(&self) {
        self.0.state().discards_trailers = true;
    }

    /// Whether to read from the socket now. It is false once the connection is closed, and while
    /// the peer does not read the responses and acknowledgements that it has asked for.
    pub fn wants_input(&self) -> bool {
        self.0.state().wants_input()
    }

    /// Processes received bytes, however they are split. Short messages do not call `now`.
    pub fn receive(&self, input: &[u8], now: impl Fn() -> Instant) {
        self.0.state().receive(input, &now);
    }

    /// The next new stream. Take them all after [`Self::receive`].
    pub fn accept(&self) -> Option<Incoming<S>> {
        Some(match self.0.state().incoming.pop_front()? {
            Some((request, key)) => Incoming::Request(request, Stream::new(self.0.clone(), key)),
            None => Incoming::Malformed,
        })
    }

    /// Passes the output to `write`, which returns how much it took, until none is left.
    pub fn poll_write(
        &self,
        mut write: impl FnMut(&[u8]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.state();
        while !state.output.unwritten().is_empty() {
            match ready!(write(state.output.unwritten()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => state.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Wakes this task once, when there is new output or the connection closes.
    pub fn wake_on_output(&self, cx: &Context<'_>) {
        self.0.state().output.waker = Some(cx.waker().clone());
    }

    /// Undoes [`Self::wake_on_output`], so that a running task does not wake itself.
    pub fn cancel_wakeup(&self) {
        self.0.state().output.waker = None;
    }

    /// Frees the buffers that a burst of traffic has grown, if there are no open streams.
    pub fn shrink(&self) {
        let mut state = self.0.state();
        if state.streams.open_count() == 0 {
            state.shrink();
        }
    }

    /// Frees an output buffer that a burst has grown, even if there are open streams.
    pub fn shrink_output(&self) {
        self.0.state().output.shrink();
    }

    /// The body data that the streams hold: received and not released, or not yet in the output.
    pub fn buffered_bytes(&self) -> usize {
        self.0.state().buffered_bytes()
    }

    /// Sends a PING, for a caller that takes any input as its acknowledgement.
    pub fn ping(&self) {
        self.0.state().send_ping();
    }

    /// Identifies the header block that has begun to arrive and is not complete, for a timeout.
    pub fn unfinished_block(&self) -> Option<u64> {
        self.0.state().unfinished_block()
    }

    /// Whether any stream is open, including those that only have data left to send.
    pub fn has_streams(&self) -> bool {
        self.0.state().streams.open_count() > 0
    }

    /// The number of those streams.
    pub fn open_streams(&self) -> usize {
        self.0.state().streams.open_count()
    }

    /// Whether the connection approaches a limit that would end it, and should be replaced.
    pub fn should_retire(&self) -> bool {
        self.0.state().should_retire()
    }

    /// See [`Client::stream_limit`].
    pub fn stream_limit(&self) -> Option<usize> {
        self.0.state().stream_limit()
    }

    /// Asks the client to open no more streams, and closes after the last one. It is idempotent.
    pub fn shut_down_gracefully(&self) {
        self.0.state().announce_shutdown();
    }

    /// Sends GOAWAY with this code, and fails all streams.
    pub fn close(&self, reason: Reason) {
        self.0.state().close(reason, StreamError::ConnectionClosed);
    }

    /// Fails all streams without sending anything, because the socket has ended or failed.
    pub fn abort(&self) {
        self.0.state().end(StreamError::ConnectionClosed);
    }

    /// Whether nothing remains but to write the output.
    pub fn is_closed(&self) -> bool {
        self.0.state().phase == Phase::Closed
    }

    /// The violation by the peer that has closed the connection.
    pub fn error(&self) -> Option<ConnectionError> {
        self.0.state().error
    }
}

impl<S: Sharing> Drop for Connection<S> {
    fn drop(&mut self) {
        self.abort();
    }
}

/// Sends PINGs on a connection, one at a time.
#[derive(Debug)]
pub struct Pinger(OneThread);

impl Pinger {
    /// Sends a PING, and waits for its acknowledgement. Never completes if the connection closes.
    pub async fn ping(&self) {
        self.0.state().send_ping();
        poll_fn(|cx| {
            let ping = &mut self.0.state().ping;
            match ping.is_pending {
                true => ping.wakeup.wait(cx),
                false => Poll::Ready(()),
            }
        })
        .await;
    }
}
