//! What a port keeps for clients that nothing holds back.
//!
//! Owns what counts as that: requests whose end does not come, answers of streams, and small answers. None of them
//! waits for room, so nobody notices how much others keep waiting. When all of it is too much, clients that do not go
//! on are ended; how that is found out is a matter of `unread`, where large answers have their own rule, too.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::body::Body;

use crate::memory::budget::{CONNECTION, ConnectionBudget};
use crate::methods::PREFIX_BYTES;

/// What a call takes before its first message: 5 KiB, and up to 30 more for its headers.
const CALL_OVERHEAD_BYTES: usize = 16 << 10;

/// What an answer takes besides its own bytes.
const RESPONSE_OVERHEAD_BYTES: usize = 1 << 10;

/// A smaller answer is counted by chance, as one of this size: that is right for many, and costs most of
/// them nothing.
const SAMPLE_BYTES: usize = 64 << 10;

/// So many bytes wait for their client until this is dropped.
#[derive(Debug)]
pub(crate) struct BacklogGuard {
    bytes: usize,
    connection: ConnectionBudget,
}

impl BacklogGuard {
    /// For the client whose call is polled. `None`: what this process asks of itself has no client.
    pub(crate) fn charge(bytes: usize) -> Option<Self> {
        let connection = CONNECTION.try_with(ConnectionBudget::clone).ok()?;
        connection.add_backlog(bytes);
        Some(Self { bytes, connection })
    }
}

impl Drop for BacklogGuard {
    fn drop(&mut self) {
        self.connection.remove_backlog(self.bytes);
    }
}

/// Bytes that wait for their client.
struct TrackedBytes {
    bytes: Bytes,
    _guard: BacklogGuard,
}

impl AsRef<[u8]> for TrackedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The same bytes of an answer, which are counted until they are written or nobody wants them.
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

/// The answers of a stream, counted.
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

/// The body of a request, counted while its client owes the rest of a message.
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
            let cost = CALL_OVERHEAD_BYTES + this.message.received;
            let is_counted = this.guard.as_ref().is_some_and(|it| it.bytes >= cost);
            if !is_counted && !this.message.is_complete() {
                // The old one goes after the new one has come: a byte now and then is no new beginning.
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

/// How much of a message of gRPC has arrived. JSON looks like the beginning of an endless one, so a call with
/// JSON counts until its end.
#[derive(Debug, Default)]
pub(crate) struct MessageScanner {
    prefix: [u8; PREFIX_BYTES],
    /// Of the head and what follows it.
    received: usize,
}

/// The messages that some data completed.
#[derive(Debug, Default)]
pub(crate) struct Completed {
    pub(crate) messages: u64,
    /// Without their heads.
    pub(crate) bytes: u64,
}

impl MessageScanner {
    pub(crate) fn feed(&mut self, mut data: &[u8]) -> Completed {
        let mut completed = Completed::default();
        while !data.is_empty() {
            if self.is_complete() {
                self.received = 0;
            }
            let taken = match self.prefix.get_mut(self.received..) {
                Some(head) if !head.is_empty() => {
                    let taken = head.len().min(data.len());
                    head[..taken].copy_from_slice(&data[..taken]);
                    taken
                }
                _ => data.len().min(self.length() - self.received),
            };
            self.received += taken;
            data = &data[taken..];
            if self.is_complete() {
                completed.messages += 1;
                completed.bytes += (self.received - PREFIX_BYTES) as u64;
            }
        }
        completed
    }

    /// With the head, once that has arrived.
    fn length(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        PREFIX_BYTES + u32::from_be_bytes(length) as usize
    }

    fn is_complete(&self) -> bool {
        self.received >= PREFIX_BYTES && self.received == self.length()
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
    fn what_waits_counts_until_it_is_dropped() {
        let connection = connection();
        let large = connection.polling(|| tracked(vec![0; SAMPLE_BYTES].into()));
        assert_eq!(connection.backlog(), SAMPLE_BYTES + RESPONSE_OVERHEAD_BYTES);
        drop(large);
        assert_eq!(connection.backlog(), 0);
        let small = Bytes::from(vec![0; RESPONSE_OVERHEAD_BYTES]);
        let many: Vec<Bytes> = (0..100_000)
            .map(|_| connection.polling(|| tracked(small.clone())))
            .collect();
        // Off by chance by a hundredth or two.
        let each = connection.backlog() / many.len();
        assert!((1800..2300).contains(&each), "{each}");
        drop(many);
        assert_eq!(connection.backlog(), 0);
    }

    #[test]
    fn a_message_is_owed_from_its_first_byte_to_its_last() {
        let sent = [
            &[0, 0, 0, 0, 3][..],
            b"abc",
            &[0; 5],
            &[0, 0, 0, 1, 0],
            &[7; 256],
        ]
        .concat();
        let ends = [8, 13, sent.len()];
        for chunk in 1..=sent.len() {
            let mut message = MessageScanner::default();
            assert!(!message.is_complete(), "the first one is awaited");
            let mut taken = 0;
            for data in sent.chunks(chunk) {
                message.feed(data);
                taken += data.len();
                assert_eq!(message.is_complete(), ends.contains(&taken), "{taken}");
            }
        }
        let mut json = MessageScanner::default();
        json.feed(br#"{"key":"AA=="}"#);
        assert!(!json.is_complete());
    }

    #[test]
    fn a_request_that_does_not_go_on_counts_and_an_idle_stream_does_not() {
        let connection = connection();
        for (said, counted) in [
            (&[][..], CALL_OVERHEAD_BYTES),
            (&[0, 0, 0, 0, 3, 1], CALL_OVERHEAD_BYTES + 6),
            (&[0, 0, 0, 0, 1, 1], 0),
        ] {
            let chunks = said.iter().map(|&byte| {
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
    fn who_sends_a_message_byte_by_byte_does_not_go_on() {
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
