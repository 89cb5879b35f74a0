//! Reuses the memory and the timer of a finished stream for the next one on the same worker.
//!
//! A stream's future takes several KiB, for which the allocator has no fast path. So one long-lived
//! future serves many streams in turn.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_util::future::LocalBoxFuture;
use http2_proto::Request;
use tokio::time::Instant;

use super::{Http2Connection, StreamOutcome, stream};
use crate::net::timer::Timer;
use crate::protocol::http2::AnyStream;

const SPARE_SLOTS_MAX: usize = 128;

thread_local! {
    static SPARE: RefCell<Vec<Slot>> = const { RefCell::new(Vec::new()) };
}

struct Slot {
    mailbox: Rc<Mailbox>,
    /// Never completes.
    serving: LocalBoxFuture<'static, ()>,
}

type NewStream = (Rc<Http2Connection>, Box<Request>, AnyStream);

#[derive(Default)]
struct Mailbox {
    next: Cell<Option<NewStream>>,
    outcome: Cell<Option<StreamOutcome>>,
}

impl Slot {
    #[cold]
    fn new() -> Self {
        let mailbox = Rc::<Mailbox>::default();
        Self {
            serving: Box::pin(serve_in_turn(mailbox.clone())),
            mailbox,
        }
    }
}

async fn serve_in_turn(mailbox: Rc<Mailbox>) {
    let mut timer = Timer::new(Instant::now());
    loop {
        // No waker is needed: `ServedStream` polls this future after it fills the mailbox.
        let (connection, request, stream) =
            poll_fn(|_| mailbox.next.take().map_or(Poll::Pending, Poll::Ready)).await;
        let outcome = stream::serve(&connection, request, stream, &mut timer).await;
        mailbox.outcome.set(Some(outcome));
    }
}

/// The future that serves a stream. If it is dropped early, so is its slot.
pub(super) struct ServedStream(Option<Slot>);

impl ServedStream {
    pub(super) fn new(
        connection: Rc<Http2Connection>,
        request: Box<Request>,
        stream: AnyStream,
    ) -> Self {
        let slot = SPARE.with_borrow_mut(Vec::pop).unwrap_or_else(Slot::new);
        slot.mailbox.next.set(Some((connection, request, stream)));
        Self(Some(slot))
    }
}

impl Future for ServedStream {
    type Output = StreamOutcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<StreamOutcome> {
        let slot = self.0.as_mut().expect("a finished stream is not polled");
        let _ = slot.serving.as_mut().poll(cx);
        let Some(outcome) = slot.mailbox.outcome.take() else {
            return Poll::Pending;
        };
        SPARE.with_borrow_mut(|spare| {
            spare.extend(self.0.take_if(|_| spare.len() < SPARE_SLOTS_MAX))
        });
        Poll::Ready(outcome)
    }
}
