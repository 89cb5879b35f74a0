//! Serves one HTTP/2 connection and its calls.
//!
//! A connection and its calls share one task, because waking a task per call costs more than most
//! calls do. A long-running call must yield, or it blocks its own connection (but never another).

mod call;
mod resets;
mod uri_cache;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http2_proto::{Incoming, Reason};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};

use self::call::{Outcome, RunningCall};
use self::resets::ResetRate;
use self::uri_cache::UriCache;
use super::keepalive::Keepalive;
use super::transport::Transport;
use super::{Connection, config};
use crate::memory::backlog::BacklogGuard;
use crate::memory::budget::ConnectionBudget;
use crate::service::Handler;

/// Unread request bytes per call. At the limit, flow control blocks the client.
const STREAM_WINDOW: u32 = 1 << 20;
/// More body data in the streams of a connection counts towards the port's memory limit.
const COUNTED_BYTES: usize = 4 << 10;
/// A client is pinged after this long without input.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a client has to read the last frames, such as the GOAWAY that disconnects it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection ended other than by an orderly close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The transport ended or failed, or the client did not respond to a ping.
    Lost,
    /// The client sent something that is not HTTP/2.
    Malformed,
    /// The client cancelled calls faster than [`ResetRate`] allows.
    RapidReset,
    /// The client exceeded one of the limits on useless frames.
    Flood,
}

impl From<io::Error> for CloseReason {
    fn from(_: io::Error) -> Self {
        Self::Lost
    }
}

/// Serves `stream` until it closes. Once `drain` completes, calls in flight finish and new ones are
/// refused.
pub(crate) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    calls_max: u32,
    handler: Arc<dyn Handler>,
    budget: ConnectionBudget,
    drain: impl Future<Output = ()>,
) -> Result<(), CloseReason> {
    let connection = Connection::shared_server(config(calls_max, STREAM_WINDOW));
    // A gRPC request has none.
    connection.discard_trailers();
    let keepalive = Keepalive::new(PING_INTERVAL, PING_TIMEOUT);
    let mut server = Server {
        transport: Transport::new(connection, stream, keepalive),
        handler,
        calls: FuturesUnordered::new(),
        resets: ResetRate::new(calls_max, Instant::now()),
        uris: UriCache::default(),
        buffered: None,
        budget,
    };
    let mut drain = pin!(drain.fuse());
    let result = poll_fn(|context| {
        if drain.as_mut().poll(context).is_ready() {
            server.transport.connection.shut_down_gracefully();
        }
        server.poll(context)
    });
    let result = result.await;
    let mut transport = server.into_transport();
    match result {
        Err(CloseReason::RapidReset) => transport.connection.close(Reason::ENHANCE_YOUR_CALM),
        _ => transport.connection.abort(),
    }
    if result != Err(CloseReason::Lost) {
        let closed = poll_fn(|context| transport.poll_shutdown(context));
        let _ = timeout(CLOSE_TIMEOUT, closed).await;
    }
    result
}

struct Server<S> {
    transport: Transport<S>,
    handler: Arc<dyn Handler>,
    /// Only calls that were woken are polled.
    calls: FuturesUnordered<RunningCall>,
    resets: ResetRate,
    uris: UriCache,
    /// Accounts for the body data that the streams hold.
    buffered: Option<BacklogGuard>,
    budget: ConnectionBudget,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Server<S> {
    /// Reads once, runs the calls that are ready, and writes all their output together.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        self.transport.read(context)?;
        match self.transport.connection.error().map(|error| error.reason) {
            Some(Reason::ENHANCE_YOUR_CALM) => return Poll::Ready(Err(CloseReason::Flood)),
            Some(_) => return Poll::Ready(Err(CloseReason::Malformed)),
            None => {}
        }
        self.accept()?;
        while let Poll::Ready(Some(outcome)) = self.calls.poll_next_unpin(context) {
            self.count(outcome)?;
        }
        if self.transport.connection.should_retire() {
            self.transport.connection.shut_down_gracefully();
        }
        let closed = self.transport.poll_closed(context);
        self.account();
        closed.map_err(CloseReason::from)
    }

    fn accept(&mut self) -> Result<(), CloseReason> {
        while let Some(incoming) = self.transport.connection.accept() {
            match incoming {
                Incoming::Request(_, stream) if stream.error().is_some() => {
                    self.count(Outcome::Cancelled)?;
                }
                Incoming::Request(request, stream) => {
                    let call = RunningCall::start(&*self.handler, *request, stream, &mut self.uris);
                    self.calls.push(call);
                }
                // The connection limits these itself.
                Incoming::Malformed => {}
            }
        }
        Ok(())
    }

    fn count(&mut self, outcome: Outcome) -> Result<(), CloseReason> {
        match outcome {
            Outcome::Responded => self.resets.note_response(),
            Outcome::Cancelled if self.resets.allow(Instant::now()) => {}
            Outcome::Cancelled => return Err(CloseReason::RapidReset),
        }
        Ok(())
    }

    /// Reports the open calls and the buffered data to the port's budget.
    fn account(&mut self) {
        let connection = &self.transport.connection;
        // A stream outlives its call until the end of the response is written.
        self.budget.set_open_calls(connection.open_streams());
        let bytes = connection.buffered_bytes();
        match &mut self.buffered {
            _ if bytes <= COUNTED_BYTES => self.buffered = None,
            Some(guard) => guard.resize(bytes),
            None => self.buffered = BacklogGuard::charge(bytes),
        }
    }

    /// Cancels the calls that are still running.
    fn into_transport(self) -> Transport<S> {
        self.transport
    }
}

#[cfg(test)]
mod tests;
