//! A downstream HTTP/3 connection and all its streams, in one task.
//!
//! The streams, timeouts and limits are those of [`http2`].

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use http2_proto::{Reason, Request};
use proxy_http3::{Connection, Incoming};
use tokio::time::Instant;

use super::handshake::{Admission, Handshake, Permits};
use crate::downstream::http2::stream_set::StreamSet;
use crate::downstream::http2::{self, Http2Connection, StreamOutcome, StreamStats};
use crate::downstream::linger::{DRAIN_IDLE_TIMEOUT, LINGER};
use crate::http::request::connection::ConnectionInfo;
use crate::net::timer::{Timer, earlier};
use crate::protocol::http2::{AnyStream, WINDOW_BUDGET};
use crate::stats::counters::GaugeGuard;
use crate::stats::rejection::RejectReason;

/// A connection and its one timer.
struct Driver {
    quic: Connection,
    timer: Timer,
}

/// Completes the handshake, and serves the connection until it closes.
pub(super) async fn run(quic: Connection, handshake: Handshake, admission: Admission) {
    let (listener, timer) = (handshake.listener.clone(), Timer::new(handshake.started));
    let mut driver = Driver { quic, timer };
    let serving = pin!(async {
        // A forged handshake must not hold up a drain.
        let drained = || Some(listener.drain_started()? + DRAIN_IDLE_TIMEOUT);
        let deadline = || earlier(handshake.deadline(), drained());
        match driver.wait(deadline, Connection::handshake).await {
            Some(Ok(established)) => driver.admit(handshake.finish(established), admission).await,
            Some(Err(error)) => handshake.fail(Some(error)),
            None => return handshake.fail(None),
        }
        // If the close is lost, it is sent again in response to the client's packets.
        let linger = Some(Instant::now() + LINGER);
        let deadline = || earlier(linger, listener.drain_deadline());
        driver
            .wait(deadline, |quic| quic.is_drained().then_some(()))
            .await;
    });
    listener.wake_on_drain(serving).await;
}

impl Driver {
    /// Exchanges packets until `check` has a result, or the deadline passes.
    async fn wait<T>(
        &mut self,
        deadline: impl Fn() -> Option<Instant>,
        check: impl Fn(&Connection) -> Option<T>,
    ) -> Option<T> {
        poll_fn(|cx| {
            let (now, deadline) = (Instant::now(), deadline());
            self.quic.receive(cx, now.into_std());
            let result = check(&self.quic);
            if result.is_some() || deadline.is_some_and(|it| it <= now) {
                return Poll::Ready(result);
            }
            self.transmit(cx, deadline);
            Poll::Pending
        })
        .await
    }

    /// Sends what is due, and makes sure that the task runs again by `deadline`.
    fn transmit(&mut self, cx: &mut Context<'_>, deadline: Option<Instant>) {
        let due = self.quic.transmit(cx.waker(), Instant::now().into_std());
        let due = earlier(due.map(Instant::from_std), deadline);
        if self.timer.poll_elapsed(cx, &|| due).is_ready() {
            cx.waker().wake_by_ref();
        }
    }

    async fn admit(&mut self, info: ConnectionInfo, admission: Admission) {
        let permits = match admission {
            Admission::Validated(permits) => Some(permits),
            Admission::Unvalidated { _slot } => {
                Permits::acquire(&info.worker, &info.listener, info.addresses.client)
            }
        };
        match permits {
            Some(_permits) => self.serve(Rc::new(Http2Connection::over_quic(info))).await,
            None => self.quic.close(Reason::ENHANCE_YOUR_CALM),
        }
    }

    async fn serve(&mut self, client: Rc<Http2Connection>) {
        self.quic.grow_window(WINDOW_BUDGET.with(Clone::clone));
        let all_counters = client.info.listener.active().counters.clone();
        let counters = &all_counters[client.info.worker.index];
        counters.connections.increment();
        counters.http3.connections.increment();
        let _active = GaugeGuard::new(&counters.connections_active);
        let (mut streams, mut stats, mut parked) =
            (StreamSet::new(), StreamStats::new(&client), None);
        let start = |request, stream| {
            counters.http3.requests.increment();
            http2::start_stream(client.clone(), Box::new(request), stream)
        };
        let reason = poll_fn(
            |cx| match self.poll(cx, &client, &mut streams, start, &mut stats) {
                Poll::Pending => {
                    http2::poll_eviction(cx, &client, &mut parked).map(|()| Reason::NO_ERROR)
                }
                closed => closed,
            },
        )
        .await;
        drop(parked);
        self.quic.close(reason);
        http2::finish_streams(&mut streams, &mut self.timer).await;
    }

    /// Reads the client's packets, runs the streams that can make progress, and sends their output.
    fn poll<S: Future<Output = StreamOutcome> + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        client: &Http2Connection,
        streams: &mut StreamSet<S>,
        start: impl Fn(Request, AnyStream) -> S,
        stats: &mut StreamStats,
    ) -> Poll<Reason> {
        let (quic, now) = (&mut self.quic, Instant::now());
        streams.cancel_wakeup();
        quic.receive(cx, now.into_std());
        let head_deadline = expire_heads(quic, client, now);
        while let Some(incoming) = quic.accept() {
            match incoming {
                Incoming::Request(request, stream) => {
                    streams.push(start(request, AnyStream::Http3(stream)));
                    continue;
                }
                Incoming::Malformed => client.info.count_rejection(RejectReason::MalformedHead),
                Incoming::TimedOut => client.info.count_rejection(RejectReason::Timeout),
                Incoming::Cancelled => {}
            }
            stats.record(StreamOutcome::Reset { wasted: true });
        }
        if !quic.is_closed() {
            streams.poll(cx, |outcome| stats.record(outcome));
        }
        if quic.is_closed() {
            client.note_protocol_error(quic.violation());
            return Poll::Ready(Reason::NO_ERROR);
        }
        if stats.is_abuse || streams.len() > client.stream_tasks_max() {
            stats.log_abuse(client);
            return Poll::Ready(Reason::ENHANCE_YOUR_CALM);
        }
        if client.is_retiring() || stats.wants_shutdown {
            quic.shut_down_gracefully();
        }
        client.track_activity(!streams.is_empty(), quic.has_unsent());
        let idle_deadline = client.idle_deadline();
        if idle_deadline.is_some_and(|it| it <= now) {
            return Poll::Ready(Reason::NO_ERROR);
        }
        self.transmit(cx, earlier(idle_deadline, head_deadline));
        Poll::Pending
    }
}

/// Applies the head timeout, and returns when it is next due. Unlike in HTTP/2, an incomplete head
/// blocks only its own stream.
fn expire_heads(quic: &Connection, client: &Http2Connection, now: Instant) -> Option<Instant> {
    let opened = quic.oldest_partial_head()?;
    let deadline = Instant::from_std(opened) + client.timeouts().head;
    if deadline <= now {
        quic.expire_heads(opened);
    }
    Some(deadline)
}
