//! Forwards a request to a cluster.
//!
//! An ordinary request goes from [`forward`] through `dispatch` (endpoint choice and retries) and
//! [`attempt`] (the connection) to [`exchange`] (the bytes). [`hedge`], [`mirror`] and [`tunnel`]
//! are entered only by requests that use them.

pub(crate) mod affinity;
mod attempt;
mod blame;
pub(crate) mod call;
mod caller_headers;
mod connection_auth;
mod discard;
mod dispatch;
mod exchange;
pub(crate) mod explain;
mod headers;
mod hedge;
mod mirror;
pub(crate) mod outcome;
mod race;
mod relay;
mod replay;
pub(crate) mod request;
mod request_buffer;
mod response_buffer;
mod retry_policy;
mod retry_state;
mod reuse;
mod silence;
mod span;
mod sticky;
mod suspended;
mod tunnel;
mod upgrade;
pub(crate) mod upload;

use std::future::{Future as _, poll_fn};
use std::pin::pin;

use futures_util::FutureExt as _;
use proxy_config::compiled::{Split, SplitTarget};
use rand::RngExt as _;

pub(crate) use self::caller_headers::CallerHeaders;
pub(crate) use self::connection_auth::has_credentials;
use self::dispatch::dispatch;
pub(super) use self::exchange::describe_body_timeout;
use self::outcome::Outcome;
pub(super) use self::relay::{RelayError, relay};
use self::replay::BufferedBody;
use self::request::UpstreamRequest;
use self::response_buffer::{BufferingWriter, ResponseBuffer};
use self::retry_state::RetryState;
use self::upload::Upload;
use crate::http::request::client::Client;
use crate::http::request::context::RequestContext;
use crate::http::request::record::RequestRecord;
use crate::http::request::report::track;
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::protocol::message::Framing;

/// Chooses among a route's clusters: the one that the client is pinned to, or else by weight.
pub(crate) fn choose_cluster<'a>(
    context: &RequestContext<'_>,
    split: &'a Split,
) -> &'a SplitTarget {
    if let [only] = &*split.targets {
        return only;
    }
    if context.route.sticky.is_some()
        && let Some(target) = sticky::target(context, split)
    {
        return target;
    }
    let session = &context.connection.session;
    let pinned_endpoint = |target: &SplitTarget| {
        let upstream = context.routing.upstream(&target.cluster)?;
        session.endpoint_in(&upstream, upstream.group(target.subset.as_ref())?)
    };
    if session.has_pins()
        && let Some(pinned) = split
            .targets
            .iter()
            .find(|it| pinned_endpoint(it).is_some())
    {
        return pinned;
    }
    split.choose(context.worker().rng().random_range(0..split.total.max(1)))
}

/// Makes the attempts, and then sends what remains in the response buffer.
async fn dispatch_and_deliver<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    record: &mut RequestRecord<'_>,
) -> Outcome {
    let buffer = ResponseBuffer::<W::Body<'_>>::new(request.context);
    let buffer = buffer.as_deref();
    let mut delivery = buffer.map(|it| Box::pin(it.deliver().fuse()));
    let outcome = {
        let client = &mut Client {
            writer: &mut BufferingWriter {
                writer: Some(&mut *client.writer),
                buffer,
            },
            timer: &mut *client.timer,
            response: &mut *client.response,
        };
        let mut retries = RetryState::new(&request.context.route.retry, request);
        let mut dispatching = pin!(dispatch(request, client, upload, &mut retries, record));
        poll_fn(|cx| {
            let outcome = dispatching.as_mut().poll(cx);
            if let Some(delivery) = &mut delivery {
                let _ = delivery.as_mut().poll(cx);
            }
            outcome
        })
        .await
    };
    if matches!(outcome, Outcome::Disconnected) {
        blame::hang::record_abandoned(request, record);
    }
    if let Some((buffer, mut delivery)) = buffer.zip(delivery) {
        upload.release_unneeded_buffer();
        buffer.finish(delivery.as_mut(), client.timer, record).await;
    }
    outcome
}

/// Sends `request` to its cluster and its mirrors, and relays the cluster's response to the client.
pub(crate) async fn forward<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    record: &mut RequestRecord<'_>,
) -> Outcome {
    let context = request.context;
    let mut mirrored_body = None;
    // A tunnel cannot be mirrored.
    if !context.route.mirror.is_empty() && request.upgrade.is_none() {
        match context.framing {
            Framing::Empty => mirror::spawn(request, Some(&BufferedBody::default())),
            _ => mirrored_body = Some(upload.subscribe()),
        }
    }
    if context.was_delayed {
        context.recheck_route();
    }

    let tracked = track(record, context.connection);
    context.tracked.set(Some(tracked.key));
    let mut dispatching = pin!(dispatch_and_deliver(request, client, upload, record));
    // Config changes wake the request, because they may start or cancel its drain.
    let mut in_flight = context.worker().in_flight.enter();
    poll_fn(|cx| {
        if in_flight.was_woken() {
            context.recheck_route();
        }
        let outcome = dispatching.as_mut().poll(cx);
        if outcome.is_pending() {
            in_flight.register(cx.waker());
        }
        // Mirrors start as soon as the body is complete, without waiting for the response.
        let is_due = |_: &mut _| outcome.is_ready() || context.upload.is_complete();
        if let Some(body) = mirrored_body.take_if(is_due) {
            mirror::spawn(request, body.take().as_ref());
        }
        outcome
    })
    .await
}
