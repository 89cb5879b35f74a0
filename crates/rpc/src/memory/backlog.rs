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

use crate::memory::budget::{CONNECTION, Unread};
use crate::methods::HEAD_BYTES;

/// What a call takes before its first message: 5 KiB, and up to 30 more for its headers.
const CALL_BYTES: usize = 16 << 10;

/// What an answer takes besides its own bytes.
const ANSWER_BYTES: usize = 1 << 10;

/// A smaller answer is counted by chance, as one of this size: that is right for many, and costs most of
/// them nothing.
const SAMPLE_BYTES: usize = 64 << 10;

/// So many bytes wait for their client until this is dropped.
#[derive(Debug)]
pub(crate) struct Waiting {
    bytes: usize,
    connection: Unread,
}

impl Waiting {
    /// For the client whose call is polled. `None`: what this process asks of itself has no client.
    pub(crate) fn begin(bytes: usize) -> Option<Self> {
        let connection = CONNECTION.try_with(Unread::clone).ok()?;
        connection.waits_for(bytes);
        Some(Self { bytes, connection })
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.connection.waited_for(self.bytes);
    }
}

/// Bytes that wait for their client.
struct Kept {
    bytes: Bytes,
    _waiting: Waiting,
}

impl AsRef<[u8]> for Kept {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The same bytes of an answer, which are counted until they are written or nobody wants them.
pub fn kept(bytes: Bytes) -> Bytes {
    let cost = bytes.len() + ANSWER_BYTES;
    if cost < SAMPLE_BYTES && !rand::random_ratio(cost as u32, SAMPLE_BYTES as u32) {
        return bytes;
    }
    match Waiting::begin(cost.max(SAMPLE_BYTES)) {
        None => bytes,
        Some(_waiting) => Bytes::from_owner(Kept { bytes, _waiting }),
    }
}

/// The answers of a stream, counted.
pub struct KeptBody(pub Body);

impl http_body::Body for KeptBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = ready!(Pin::new(&mut self.0).poll_frame(context));
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(kept))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// The body of a request, counted while its client owes the rest of a message.
pub(crate) struct Arriving<B> {
    body: B,
    message: Message,
    waiting: Option<Waiting>,
}

impl<B> Arriving<B> {
    pub(crate) fn new(body: B) -> Self {
        Self {
            body,
            message: Message::default(),
            waiting: None,
        }
    }
}

impl<B: http_body::Body<Data = Bytes> + Unpin> http_body::Body for Arriving<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(context) else {
            let owed = CALL_BYTES + this.message.arrived;
            let is_counted = this.waiting.as_ref().is_some_and(|it| it.bytes >= owed);
            if !is_counted && !this.message.is_whole() {
                // The old one goes after the new one has come: a byte now and then is no new beginning.
                this.waiting = Waiting::begin(owed);
            }
            return Poll::Pending;
        };
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            if let Some(waiting) = &this.waiting {
                waiting.connection.went_on(data.len());
            }
            this.message.take(data);
        }
        if this.message.is_whole() {
            this.waiting = None;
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
pub(crate) struct Message {
    head: [u8; HEAD_BYTES],
    /// Of the head and what follows it.
    arrived: usize,
}

/// The messages that some data completed.
#[derive(Debug, Default)]
pub(crate) struct Completed {
    pub(crate) messages: u64,
    /// Without their heads.
    pub(crate) bytes: u64,
}

impl Message {
    pub(crate) fn take(&mut self, mut data: &[u8]) -> Completed {
        let mut completed = Completed::default();
        while !data.is_empty() {
            if self.is_whole() {
                self.arrived = 0;
            }
            let taken = match self.head.get_mut(self.arrived..) {
                Some(head) if !head.is_empty() => {
                    let taken = head.len().min(data.len());
                    head[..taken].copy_from_slice(&data[..taken]);
                    taken
                }
                _ => data.len().min(self.length() - self.arrived),
            };
            self.arrived += taken;
            data = &data[taken..];
            if self.is_whole() {
                completed.messages += 1;
                completed.bytes += (self.arrived - HEAD_BYTES) as u64;
            }
        }
        completed
    }

    /// With the head, once that has arrived.
    fn length(&self) -> usize {
        let [_, length @ ..] = self.head;
        HEAD_BYTES + u32::from_be_bytes(length) as usize
    }

    fn is_whole(&self) -> bool {
        self.arrived >= HEAD_BYTES && self.arrived == self.length()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::{FutureExt, StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use tokio::sync::mpsc;

    use super::*;
    use crate::memory::budget::AllUnread;

    fn connection() -> Unread {
        Unread::new(&Arc::<AllUnread>::default())
    }

    #[test]
    fn what_waits_counts_until_it_is_dropped() {
        let connection = connection();
        let large = connection.polling(|| kept(vec![0; SAMPLE_BYTES].into()));
        assert_eq!(connection.waiting(), SAMPLE_BYTES + ANSWER_BYTES);
        drop(large);
        assert_eq!(connection.waiting(), 0);
        let small = Bytes::from(vec![0; ANSWER_BYTES]);
        let many: Vec<Bytes> = (0..100_000)
            .map(|_| connection.polling(|| kept(small.clone())))
            .collect();
        // Off by chance by a hundredth or two.
        let each = connection.waiting() / many.len();
        assert!((1800..2300).contains(&each), "{each}");
        drop(many);
        assert_eq!(connection.waiting(), 0);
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
        for piece in 1..=sent.len() {
            let mut message = Message::default();
            assert!(!message.is_whole(), "the first one is awaited");
            let mut taken = 0;
            for data in sent.chunks(piece) {
                message.take(data);
                taken += data.len();
                assert_eq!(message.is_whole(), ends.contains(&taken), "{taken}");
            }
        }
        let mut json = Message::default();
        json.take(br#"{"key":"AA=="}"#);
        assert!(!json.is_whole());
    }

    #[test]
    fn a_request_that_does_not_go_on_counts_and_an_idle_stream_does_not() {
        let connection = connection();
        for (said, counted) in [
            (&[][..], CALL_BYTES),
            (&[0, 0, 0, 0, 3, 1], CALL_BYTES + 6),
            (&[0, 0, 0, 0, 1, 1], 0),
        ] {
            let pieces = said.iter().map(|&byte| {
                let piece = Bytes::from(vec![byte]);
                Ok::<_, tonic::Status>(Frame::data(piece))
            });
            let sent = stream::iter(pieces.collect::<Vec<_>>()).chain(stream::pending());
            let mut body = Arriving::new(StreamBody::new(sent));
            let read = || while body.frame().now_or_never().is_some() {};
            connection.polling(read);
            assert_eq!(connection.waiting(), counted);
            drop(body);
            assert_eq!(connection.waiting(), 0);
        }
    }

    #[test]
    fn who_sends_a_message_byte_by_byte_does_not_go_on() {
        for (piece, ends) in [(1, true), (1 << 14, false)] {
            let connection = connection();
            let (client, mut sent) = mpsc::channel(1);
            let sent = stream::poll_fn(move |context| sent.poll_recv(context));
            let mut body = Arriving::new(StreamBody::new(sent));
            let mut send = |data: Vec<u8>| {
                let frame = Ok::<_, tonic::Status>(Frame::data(Bytes::from(data)));
                client.try_send(frame).unwrap();
                let read = || while body.frame().now_or_never().is_some() {};
                connection.polling(read);
            };
            send(vec![0, 0, 1, 0, 0]);
            let looks: Vec<bool> = (0..3)
                .map(|_| {
                    send(vec![0; piece]);
                    connection.is_still()
                })
                .collect();
            assert_eq!(looks, [false, false, ends], "{piece}");
            send(vec![0; (1 << 16) - 3 * piece]);
            assert_eq!(connection.waiting(), 0);
        }
    }
}
