//! Accounting for memory that back-pressure does not bound.
//!
//! The backlog consists of incomplete requests, streamed responses and small responses. None of
//! these waits for capacity, so they are only counted. When the port's total is too high,
//! [`super::budget`] evicts the clients that have stalled.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::body::Body;

use crate::framing::MessageScanner;
use crate::memory::budget::{CONNECTION, ConnectionBudget};

/// The cost of a call before its first message: 5 KiB, plus up to 30 KiB for its headers.
const CALL_OVERHEAD_BYTES: usize = 16 << 10;

/// The cost of a response beyond its own bytes.
const RESPONSE_OVERHEAD_BYTES: usize = 1 << 10;

/// A smaller response is sampled: with a probability proportional to its size it counts as this
/// many bytes. The total is right on average, and most responses need no accounting.
const SAMPLE_BYTES: usize = 64 << 10;

/// Counts bytes towards a connection's backlog until it is dropped.
#[derive(Debug)]
pub(crate) struct BacklogGuard {
    bytes: usize,
    connection: ConnectionBudget,
}

impl BacklogGuard {
    /// Charges the connection whose call is being polled. `None` for an in-process call.
    pub(crate) fn charge(bytes: usize) -> Option<Self> {
        let connection = CONNECTION.try_with(ConnectionBudget::clone).ok()?;
        connection.add_backlog(bytes);
        Some(Self { bytes, connection })
    }

    /// Changes the charge.
    pub(crate) fn resize(&mut self, bytes: usize) {
        match std::mem::replace(&mut self.bytes, bytes) {
            before if before < bytes => self.connection.add_backlog(bytes - before),
            before => self.connection.remove_backlog(before - bytes),
        }
    }
}

impl Drop for BacklogGuard {
    fn drop(&mut self) {
        self.connection.remove_backlog(self.bytes);
    }
}

struct TrackedBytes {
    bytes: Bytes,
    _guard: BacklogGuard,
}

impl AsRef<[u8]> for TrackedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Counts response bytes towards the connection's backlog until they are written or dropped.
pub fn tracked(bytes: Bytes) -> Bytes {
    let cost = bytes.len() + RESPONSE_OVERHEAD_BYTES;
    if cost < SAMPLE_BYTES && !rand::random_ratio(cost as u32, SAMPLE_BYTES as u32) {
        return bytes;
    }
    match BacklogGuard::charge(cost.max(SAMPLE_BYTES)) {
        None => bytes,
        Some(_guard) => Bytes::from_owner(TrackedBytes { bytes, _guard }),
    }
}

/// A streaming response body whose data counts towards the connection's backlog.
pub struct TrackedResponseBody(pub Body);

impl http_body::Body for TrackedResponseBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = ready!(Pin::new(&mut self.0).poll_frame(context));
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(tracked))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// A request body that counts towards the connection's backlog while a message is incomplete.
pub(crate) struct TrackedRequestBody<B> {
    body: B,
    message: MessageScanner,
    guard: Option<BacklogGuard>,
}

impl<B> TrackedRequestBody<B> {
    pub(crate) fn new(body: B) -> Self {
        Self {
            body,
            message: MessageScanner::default(),
            guard: None,
        }
    }
}

impl<B: http_body::Body<Data = Bytes> + Unpin> http_body::Body for TrackedRequestBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(context) else {
            let cost = CALL_OVERHEAD_BYTES + this.message.received();
            let is_counted = this.guard.as_ref().is_some_and(|it| it.bytes >= cost);
            if !is_counted && !this.message.is_complete() {
                // The new guard is created before the old one is dropped. Otherwise the backlog
                // would reach zero, and a trickle of bytes would reset the stall count.
                this.guard = BacklogGuard::charge(cost);
            }
            return Poll::Pending;
        };
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            if let Some(guard) = &this.guard {
                guard.connection.record_progress(data.len());
            }
            this.message.feed(data);
        }
        if this.message.is_complete() {
            this.guard = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::{FutureExt, StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use tokio::sync::mpsc;

    use super::*;
    use crate::memory::budget::PortBudget;

    fn connection() -> ConnectionBudget {
        ConnectionBudget::new(&Arc::<PortBudget>::default())
    }

    #[test]
    fn counts_response_bytes_until_they_are_dropped() {
        let connection = connection();
        let large = connection.polling(|| tracked(vec![0; SAMPLE_BYTES].into()));
        assert_eq!(connection.backlog(), SAMPLE_BYTES + RESPONSE_OVERHEAD_BYTES);
        drop(large);
        assert_eq!(connection.backlog(), 0);
        let small = Bytes::from(vec![0; RESPONSE_OVERHEAD_BYTES]);
        let many: Vec<Bytes> = (0..100_000)
            .map(|_| connection.polling(|| tracked(small.clone())))
            .collect();
        // Sampling is off by one or two percent.
        let each = connection.backlog() / many.len();
        assert!((1800..2300).contains(&each), "{each}");
        drop(many);
        assert_eq!(connection.backlog(), 0);
    }

    #[test]
    fn counts_an_incomplete_request_but_not_an_idle_stream() {
        let connection = connection();
        for (bytes, counted) in [
            (&[][..], CALL_OVERHEAD_BYTES),
            (&[0, 0, 0, 0, 3, 1], CALL_OVERHEAD_BYTES + 6),
            (&[0, 0, 0, 0, 1, 1], 0),
        ] {
            let chunks = bytes.iter().map(|&byte| {
                let chunk = Bytes::from(vec![byte]);
                Ok::<_, tonic::Status>(Frame::data(chunk))
            });
            let sent = stream::iter(chunks.collect::<Vec<_>>()).chain(stream::pending());
            let mut body = TrackedRequestBody::new(StreamBody::new(sent));
            let read = || while body.frame().now_or_never().is_some() {};
            connection.polling(read);
            assert_eq!(connection.backlog(), counted);
            drop(body);
            assert_eq!(connection.backlog(), 0);
        }
    }

    #[test]
    fn a_client_that_trickles_a_message_counts_as_stalled() {
        for (chunk, ends) in [(1, true), (1 << 14, false)] {
            let connection = connection();
            let (client, mut sent) = mpsc::channel(1);
            let sent = stream::poll_fn(move |context| sent.poll_recv(context));
            let mut body = TrackedRequestBody::new(StreamBody::new(sent));
            let mut send = |data: Vec<u8>| {
                let frame = Ok::<_, tonic::Status>(Frame::data(Bytes::from(data)));
                client.try_send(frame).unwrap();
                let read = || while body.frame().now_or_never().is_some() {};
                connection.polling(read);
            };
            send(vec![0, 0, 1, 0, 0]);
            let stalled: Vec<bool> = (0..3)
                .map(|_| {
                    send(vec![0; chunk]);
                    connection.check_stalled()
                })
                .collect();
            assert_eq!(stalled, [false, false, ends], "{chunk}");
            send(vec![0; (1 << 16) - 3 * chunk]);
            assert_eq!(connection.backlog(), 0);
        }
    }
}
