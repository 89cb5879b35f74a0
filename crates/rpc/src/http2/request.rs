//! Request bodies, moved out of h2 as they arrive.
//!
//! h2 keeps about 300 bytes for each unread DATA frame, however short. Frames are therefore copied
//! into one buffer per call immediately, and the window is reopened only when the call reads that
//! buffer. Flow control alone then slows a client that sends faster than its call reads.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use h2::{FlowControl, Reason, RecvStream};
use http_body::Frame;
use http_body_util::Full;
use tonic::Status;
use tonic::body::Body;

use crate::memory::backlog::{BacklogGuard, TrackedRequestBody};

/// Larger buffers count towards the port's memory limit.
const COUNTED_BYTES: usize = 4 << 10;

/// Receives the unfinished request bodies of one connection.
#[derive(Default)]
pub(super) struct Receivers {
    running: FuturesUnordered<BoxFuture<'static, ()>>,
    has_received: Arc<AtomicBool>,
}

impl Receivers {
    /// The body of a call that was just accepted.
    pub(super) fn body(&self, mut stream: RecvStream) -> Body {
        let mut inbox = Inbox::default();
        match stream.poll_data(&mut Context::from_waker(Waker::noop())) {
            // Nearly always the whole request is one frame that came with the headers.
            Poll::Ready(Some(Ok(data))) if stream.is_end_stream() => {
                let _ = stream.flow_control().release_capacity(data.len());
                return Body::new(Full::new(data));
            }
            Poll::Ready(None) => return Body::empty(),
            Poll::Ready(received) => inbox.push(received),
            Poll::Pending => {}
        }
        let inbox = SharedInbox(Arc::new(Mutex::new(inbox)));
        let body = RequestBody {
            inbox: inbox.clone(),
            window: stream.flow_control().clone(),
        };
        let has_received = Arc::clone(&self.has_received);
        let mut receiver = Receiver { inbox, stream };
        let receiving = poll_fn(move |context| {
            has_received.store(true, Ordering::Relaxed);
            receiver.poll(context)
        });
        self.running.push(receiving.boxed());
        Body::new(TrackedRequestBody::new(body))
    }

    /// Moves every frame that has arrived into its call's buffer.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) {
        while self.running.poll_next_unpin(context) == Poll::Ready(Some(())) {}
    }

    /// Whether any body made progress since the last call of this method.
    pub(super) fn take_activity(&self) -> bool {
        self.has_received.swap(false, Ordering::Relaxed)
    }
}

#[derive(Default)]
struct Inbox {
    unread: Vec<u8>,
    counted: Option<BacklogGuard>,
    /// How the body ended.
    outcome: Option<Result<(), Status>>,
    /// The call, while it waits for data.
    reader: Option<Waker>,
    /// The receiver, which must release the stream when the call drops its body.
    receiver: Option<Waker>,
}

impl Inbox {
    fn push(&mut self, received: Option<Result<Bytes, h2::Error>>) {
        match received {
            Some(Ok(data)) => {
                let before = self.unread.capacity();
                self.unread.extend_from_slice(&data);
                let capacity = self.unread.capacity();
                if capacity > before.max(COUNTED_BYTES) {
                    self.counted = BacklogGuard::charge(capacity);
                }
            }
            Some(Err(error)) => self.outcome = Some(Err(status_of(&error))),
            None => self.outcome = Some(Ok(())),
        }
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// The writing side of the buffer.
struct Receiver {
    inbox: SharedInbox,
    stream: RecvStream,
}

impl Receiver {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut inbox = self.inbox.lock();
        while inbox.outcome.is_none() {
            let Poll::Ready(received) = self.stream.poll_data(context) else {
                // A future in `FuturesUnordered` always gets the same waker.
                inbox
                    .receiver
                    .get_or_insert_with(|| context.waker().clone());
                return Poll::Pending;
            };
            inbox.push(received);
        }
        Poll::Ready(())
    }
}

impl Drop for Receiver {
    /// A call may have passed its body to another task, which outlives the connection.
    fn drop(&mut self) {
        let mut inbox = self.inbox.lock();
        let closed = || Err(Status::unavailable("the connection was closed"));
        inbox.outcome.get_or_insert_with(closed);
        if let Some(reader) = inbox.reader.take() {
            reader.wake();
        }
    }
}

fn status_of(error: &h2::Error) -> Status {
    match error.reason() {
        Some(Reason::CANCEL) => Status::cancelled("the client cancelled the call"),
        _ => Status::internal(format!("the request was interrupted: {error}")),
    }
}

#[derive(Clone)]
struct SharedInbox(Arc<Mutex<Inbox>>);

impl SharedInbox {
    fn lock(&self) -> MutexGuard<'_, Inbox> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The reading side of the buffer. Request trailers are ignored, because gRPC has none.
struct RequestBody {
    inbox: SharedInbox,
    window: FlowControl,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let mut inbox = this.inbox.lock();
        if !inbox.unread.is_empty() {
            let data = std::mem::take(&mut inbox.unread);
            inbox.counted = None;
            // This fails only when more is released than was received.
            let _ = this.window.release_capacity(data.len());
            return Poll::Ready(Some(Ok(Frame::data(data.into()))));
        }
        match &mut inbox.outcome {
            Some(end) => Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err)),
            None => {
                inbox.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let mut inbox = self.inbox.lock();
        let _ = self.window.release_capacity(inbox.unread.len());
        let receiver = inbox.receiver.take();
        *inbox = Inbox {
            outcome: Some(Ok(())),
            ..Inbox::default()
        };
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }
}
