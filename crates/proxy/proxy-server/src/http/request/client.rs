//! The downstream side of a request, as the pipeline drives it.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use crate::net::timer::Timer;
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::protocol::message::ResponseHead;

/// What a downstream connection or stream lends to one request.
#[derive(Debug)]
pub(crate) struct Client<'a, W> {
    pub(crate) writer: &'a mut W,
    pub(crate) timer: &'a mut Timer,
    /// Receives the upstream's response head. HTTP/1 reuses it for every request.
    pub(crate) response: &'a mut ResponseHead,
}

/// Awaits `work`, or returns `None` if the client disconnects first.
pub(crate) async fn unless_disconnected<F: Future>(
    writer: &mut impl ResponseWriter,
    body: &mut impl RequestBody,
    work: F,
) -> Option<F::Output> {
    let mut work = pin!(work);
    poll_fn(|cx| {
        if let Poll::Ready(output) = work.as_mut().poll(cx) {
            return Poll::Ready(Some(output));
        }
        if writer.poll_disconnect(cx).is_ready() || body.poll_disconnect(cx).is_ready() {
            return Poll::Ready(None);
        }
        Poll::Pending
    })
    .await
}
