//! The tunnel after an upgrade or a CONNECT: relays bytes until both directions are closed.
//!
//! A half-close is passed on while the other direction continues. The bytes are never inspected.

mod route_watch;

use std::cell::Cell;
use std::pin::pin;

use futures_util::future::try_join;
use http::{StatusCode, Version};
use tokio::task::yield_now;

use self::route_watch::RouteWatch;
use super::exchange::Exchange;
use super::outcome::ExchangeEnd;
use super::relay::{RelayError, wait_for_data};
use super::reuse::UpstreamReuse;
use super::upgrade::UpgradeHandshake;
use crate::http::reply::ReplyReason;
use crate::http::request::deadlines::{Timeout, earliest, within};
use crate::http::request::record::MAX_STREAM_DURATION_EXPIRED;
use crate::http::request::report::report_tunnel;
use crate::http::request::upload_state::UploadState;
use crate::net::timer::Progress;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::io::{BodySink, BodySource, RequestBody, ResponseReader, ResponseWriter};
use crate::protocol::message::{ResponseHead, Step, Upgrade};
use crate::stats::flags::ResponseFlag;
use crate::stats::flows::Phase;
use crate::stats::signal::Signal;

/// Sends the client the response that accepts its upgrade, and relays both directions.
pub(super) async fn tunnel<W: ResponseWriter>(
    exchange: &mut Exchange<'_, '_, '_, '_, W>,
    from_client: &mut impl RequestBody,
    reader: &mut impl ResponseReader,
    to_upstream: &mut impl BodySink,
) -> ExchangeEnd {
    let (request, context) = (exchange.request, exchange.request.context);
    let Some(handshake) = &request.upgrade else {
        return ExchangeEnd::UpgradeDeclined;
    };
    if let Err(end) = prepare_response(exchange, handshake).await {
        return end;
    }
    context.set_phase(Phase::Tunnel);
    report_tunnel(exchange.record, context.connection);
    if let Some(instance) = request.instance {
        instance.counters.count_signal(Signal::Success);
        context.upload.is_tunnel.set(true);
    }
    let _sampled = context.sample(exchange.record.status, None);
    from_client.upgrade();
    to_upstream.upgrade();
    let watch = RouteWatch::new(context, &request.upstream.configured, handshake.upgrade);
    let deadline = || earliest([context.deadlines.tunnel(), watch.deadline()]);
    let endpoint = &request.upstream.endpoints[exchange.endpoint];
    let ended = {
        let client = &mut *exchange.client;
        let mut to_client = client
            .writer
            .start_tunnel(client.response, handshake.upgrade);
        // A tunnel may last for days.
        *client.response = ResponseHead::default();
        let mut from_upstream = reader.tunnel();
        let relaying = pin!(relay_both(
            from_client,
            to_upstream,
            &mut from_upstream,
            &mut to_client,
            context.upload,
        ));
        let work = pin!(async {
            tokio::select! {
                biased;
                () = request.upstream.session_closed(endpoint) => None,
                ended = relaying => Some(ended),
                never = watch.run() => match never {},
            }
        });
        within(client.timer, deadline, work).await
    };
    exchange.finish();
    let Some(ended) = ended.transpose() else {
        let details = "the endpoint turned unhealthy";
        exchange
            .record
            .fail(ResponseFlag::NoHealthyUpstream, details);
        return exchange.truncate();
    };
    record_end(exchange, ended)
}

/// Records how a tunnel ended.
fn record_end<W: ResponseWriter>(
    exchange: &mut Exchange<'_, '_, '_, '_, W>,
    ended: Result<Result<Delivered, RelayError>, Timeout>,
) -> ExchangeEnd {
    let (request, context) = (exchange.request, exchange.request.context);
    let (counters, record) = (request.upstream.counters(), &mut *exchange.record);
    match ended {
        Ok(Ok(delivered)) => {
            if delivered == Delivered::Part {
                counters.resets_received.increment();
                let details = "the upstream stopped reading";
                record.fail(ResponseFlag::UpstreamTermination, details);
            }
            // Close in order either way: a reset could discard data that the client has not read.
            return ExchangeEnd::Complete(UpstreamReuse::No);
        }
        Ok(Err(RelayError::Upstream | RelayError::UpstreamReset)) => {
            counters.resets_received.increment();
            let details = "the upstream aborted the tunnel";
            record.fail(ResponseFlag::UpstreamTermination, details);
        }
        Ok(Err(RelayError::Client)) => {
            counters.resets_sent.increment();
            record.fail_with_disconnect();
        }
        Err(Timeout::Drain) => {
            let details = match context.deadlines.drain().is_some_and(|it| it.has_passed()) {
                true => ReplyReason::Drained.details(),
                false => "the route no longer leads to this cluster",
            };
            record.fail(ResponseFlag::DrainTimeout, details);
        }
        Err(Timeout::Idle) => {
            counters.timeouts.increment();
            record.fail(ResponseFlag::StreamIdleTimeout, "the tunnel was idle");
        }
        Err(_) => {
            counters.timeouts.increment();
            record.fail(ResponseFlag::StreamDuration, MAX_STREAM_DURATION_EXPIRED);
        }
    }
    exchange.truncate()
}

/// Turns the upstream's acceptance into the response for the client, and runs the filters on it.
async fn prepare_response<W: ResponseWriter>(
    exchange: &mut Exchange<'_, '_, '_, '_, W>,
    handshake: &UpgradeHandshake<'_>,
) -> Result<(), ExchangeEnd> {
    let (request, context) = (exchange.request, exchange.request.context);
    exchange.retries.release_retry_permit();
    if !request.upstream.cluster.tunnels.count_as_requests {
        exchange.retries.request_permit = None;
    }
    let is_connect = handshake.upgrade == Upgrade::Connect;
    if is_connect {
        *exchange.client.response = ResponseHead::default();
    }
    handshake.translate_response(exchange.client.response, context.received);
    let status = match is_connect || request.head.version >= Version::HTTP_2 {
        true => StatusCode::OK,
        false => StatusCode::SWITCHING_PROTOCOLS,
    };
    exchange.filter_response(status, None).await?;
    exchange.add_affinity_cookie();
    exchange.record.status = status.as_u16();
    let headers = &exchange.client.response.headers;
    exchange.record.note_response(context.worker(), headers);
    exchange.record.connection = ConnectionOption::Close;
    context.upload.progress.mark();
    Ok(())
}

/// How much of the client's data the upstream accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivered {
    All,
    Part,
}

/// Relays both directions until both are closed, or one side fails.
async fn relay_both(
    from_client: &mut impl BodySource,
    to_upstream: &mut impl BodySink,
    from_upstream: &mut impl BodySource,
    to_client: &mut impl BodySink,
    state: &UploadState,
) -> Result<Delivered, RelayError> {
    let (client_closed, upstream_closed) = (Cell::new(false), Cell::new(false));
    let progress = &state.progress;
    let up = async {
        match copy(from_client, to_upstream, progress, &state.received).await {
            Ok(()) => {
                client_closed.set(true);
                state.is_delivered.set(true);
            }
            // The upstream has finished, and the client has been sent everything.
            Err(_) if upstream_closed.get() => {}
            Err(Side::Source) => return Err(RelayError::Client),
            // Keep reading from the upstream, which may have sent an explanation.
            Err(Side::Sink) => return Ok(Delivered::Part),
        }
        Ok(Delivered::All)
    };
    let down = async {
        match copy(from_upstream, to_client, progress, &Cell::new(0)).await {
            Ok(()) => upstream_closed.set(true),
            // The client has finished, and is not waiting for more.
            Err(Side::Sink) if client_closed.get() => {}
            Err(Side::Sink) => return Err(RelayError::Client),
            Err(Side::Source) => {
                // Let the connection write the upstream's last bytes. Resetting the client's stream
                // now would discard them.
                yield_now().await;
                return Err(RelayError::Upstream);
            }
        }
        Ok(())
    };
    try_join(up, down).await.map(|(delivered, ())| delivered)
}

/// The side of one direction that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Source,
    Sink,
}

/// Copies one direction to its end, and then closes the sink. Adds the bytes to `copied`.
async fn copy(
    source: &mut impl BodySource,
    sink: &mut impl BodySink,
    progress: &Progress,
    copied: &Cell<u64>,
) -> Result<(), Side> {
    loop {
        match source.step() {
            Ok(Step::Data(count)) => {
                copied.update(|total| total + count as u64);
                sink.forward(source, count).await.map_err(|_| Side::Sink)?;
                progress.mark();
            }
            Ok(Step::Pending) => {
                sink.flush().await.map_err(|_| Side::Sink)?;
                let waited = wait_for_data(source, sink, progress).await;
                waited.map_err(|error| match error {
                    RelayError::Upstream | RelayError::UpstreamReset => Side::Source,
                    RelayError::Client => Side::Sink,
                })?;
            }
            Ok(Step::End) => break,
            Err(_) => {
                // Data that preceded the error may still be buffered.
                let _ = sink.flush().await;
                return Err(Side::Source);
            }
        }
    }
    sink.finish(None).await.map_err(|_| Side::Sink)
}
