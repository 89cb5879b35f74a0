//! Serves one HTTP/2 connection and its calls, directly on h2.
//!
//! This module defines the connection's settings and the order in which it reads, runs calls and
//! writes. A connection and its calls share one task, because waking a task per call costs more
//! than most calls do. A long-running call must yield, or it blocks its own connection (but never
//! another).

mod keepalive;
mod request;
mod resets;
mod response;
mod transport;

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use tonic::codegen::http;

use self::keepalive::Keepalive;
use self::request::Receivers;
use self::resets::ResetRate;
use self::response::Outcome;
use self::transport::Transport;
use crate::memory::budget::ConnectionBudget;
use crate::service::Handler;

/// Unread request bytes per call. At the limit, flow control blocks the client.
const STREAM_WINDOW: u32 = 1 << 20;
/// Unread request bytes per connection. Large enough that a few stalled streams block no other
/// call.
const CONNECTION_WINDOW: u32 = 16 * STREAM_WINDOW;
/// The largest metadata of a call, counted as in RFC 9113, 6.5.2. Larger requests get status 431.
/// An unfinished header block holds up to twice this much per connection, outside the port's limit.
const METADATA_BYTES_MAX: u32 = 256 << 10;
/// Response bytes that h2 queues for one stream before the call has to wait.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The minimum number of reset streams that h2 remembers, for a few seconds each. A late frame for
/// a forgotten stream is a protocol error, and h2 allows only 1,024 of those per connection.
const ENDED_STREAMS_MIN: usize = 8192;
/// How long a client that is being disconnected has to read its GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection ended other than by an orderly close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The transport failed, or the client did not respond to a ping.
    Lost,
    /// The client sent something that is not HTTP/2.
    Malformed,
    /// The client cancelled calls faster than [`ResetRate`] allows.
    RapidReset,
    /// The client exceeded one of h2's limits on useless frames.
    Flood,
}

impl From<h2::Error> for CloseReason {
    fn from(error: h2::Error) -> Self {
        match error.reason() {
            _ if !(error.is_go_away() && error.is_library()) => Self::Lost,
            Some(Reason::ENHANCE_YOUR_CALM) => Self::Flood,
            _ => Self::Malformed,
        }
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
    let transport = Transport::new(stream);
    let mut connection = match builder(calls_max).handshake(transport.clone()).await {
        Ok(connection) => connection,
        Err(error) => {
            // Flush our SETTINGS, which show a client of another protocol that this port uses
            // HTTP/2.
            let _ = timeout(GOAWAY_TIMEOUT, poll_fn(|cx| transport.poll_send(cx))).await;
            return Err(error.into());
        }
    };
    let mut server = Server {
        keepalive: Keepalive::new(connection.ping_pong()),
        connection,
        transport,
        handler,
        receivers: Receivers::default(),
        calls: FuturesUnordered::new(),
        resets: ResetRate::new(calls_max, Instant::now()),
        budget,
    };
    let mut drain = pin!(drain.fuse());
    let result = poll_fn(|context| {
        if drain.as_mut().poll(context).is_ready() {
            server.connection.graceful_shutdown();
        }
        server.poll(context)
    });
    let result = result.await;
    if result == Err(CloseReason::RapidReset) {
        server.connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
        let closed = poll_fn(|context| server.connection.poll_closed(context));
        let _ = timeout(GOAWAY_TIMEOUT, closed).await;
    }
    result
}

fn builder(calls_max: u32) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(calls_max)
        .max_header_list_size(METADATA_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_concurrent_reset_streams(ENDED_STREAMS_MIN.max(2 * calls_max as usize))
        // At these two limits h2 would close the connection of a well-behaved client. They bound
        // queues that never grow here: each poll reads a limited amount and then empties both.
        .data_frame_budget(usize::MAX)
        .max_pending_accept_reset_streams(usize::MAX);
    builder
}

struct Server<S> {
    connection: h2::server::Connection<Transport<S>, Bytes>,
    transport: Transport<S>,
    handler: Arc<dyn Handler>,
    receivers: Receivers,
    /// Only calls that were woken are polled.
    calls: FuturesUnordered<BoxFuture<'static, Outcome>>,
    resets: ResetRate,
    keepalive: Keepalive,
    budget: ConnectionBudget,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Server<S> {
    /// Reads once, runs the calls that are ready, and writes all their output together.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        self.transport.allow_reading();
        // Also write first: busy calls may use up the task's budget before every later write.
        self.send(context)?;
        let mut calls_ran = false;
        loop {
            let running = self.calls.len();
            while let Poll::Ready(next) = self.connection.poll_accept(context) {
                let Some(next) = next else {
                    return Poll::Ready(Ok(()));
                };
                let (request, reply) = next?;
                self.accept(request, reply, context)?;
            }
            if calls_ran && self.calls.len() == running {
                break;
            }
            self.run_calls(context)?;
            calls_ran = true;
        }
        self.send(context)?;
        self.budget.set_open_calls(self.calls.len());
        if self.receivers.take_activity() {
            self.keepalive.note_activity();
        }
        self.keepalive
            .poll_timeout(context)
            .map(|()| Err(CloseReason::Lost))
    }

    fn send(&self, context: &mut Context<'_>) -> Result<(), CloseReason> {
        match self.transport.poll_send(context) {
            Poll::Ready(Err(_)) => Err(CloseReason::Lost),
            Poll::Ready(Ok(())) | Poll::Pending => Ok(()),
        }
    }

    fn accept(
        &mut self,
        request: http::Request<RecvStream>,
        mut reply: SendResponse<Bytes>,
        context: &mut Context<'_>,
    ) -> Result<(), CloseReason> {
        self.keepalive.note_activity();
        if reply.poll_reset(context).is_ready() {
            return self.count(Outcome::Cancelled);
        }
        let call = request.map(|stream| self.receivers.body(stream));
        let responding = response::respond(Arc::clone(&self.handler), call, reply);
        // A panic fails only its own call: dropping the call's state resets its stream.
        let responding = AssertUnwindSafe(responding).catch_unwind().map(|outcome| {
            outcome.unwrap_or_else(|_| {
                tracing::error!("a call panicked");
                Outcome::Responded
            })
        });
        self.calls.push(responding.boxed());
        Ok(())
    }

    fn run_calls(&mut self, context: &mut Context<'_>) -> Result<(), CloseReason> {
        self.receivers.poll(context);
        while let Poll::Ready(Some(outcome)) = self.calls.poll_next_unpin(context) {
            self.count(outcome)?;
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
}

#[cfg(test)]
mod tests;
