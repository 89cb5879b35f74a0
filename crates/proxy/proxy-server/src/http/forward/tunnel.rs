//! The tunnel after an upgrade or a CONNECT: relays bytes until both directions are closed.
//!
//! The bytes are never inspected.

mod route_watch;

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::pin::pin;

use http::{StatusCode, Version};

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
use crate::net::io::CopyError;
use crate::net::relay::{Direction, Relay};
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
    let relay = Relay::default();
    let ended = {
        let client = &mut *exchange.client;
        let mut to_client = client
            .writer
            .start_tunnel(client.response, handshake.upgrade);
        // A tunnel may last for days.
        *client.response = ResponseHead::default();
        let mut from_upstream = reader.tunnel();
        let mut up = BodyCopy {
            source: from_client,
            sink: &mut *to_upstream,
            copied: &context.upload.received,
        };
        let mut down = BodyCopy {
            source: &mut from_upstream,
            sink: &mut to_client,
            copied: &Cell::new(0),
        };
        let relaying = pin!(relay.run(&mut up, &mut down, &context.upload.progress));
        let work = pin!(async {
            tokio::select! {
                biased;
                () = request.upstream.session_closed(endpoint) => None,
                () = relaying => Some(outcome(&relay)),
                never = watch.run() => match never {},
            }
        });
        within(client.timer, deadline, work).await
    };
    if relay.client.is_aborted() {
        to_upstream.abort();
    }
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

fn outcome(relay: &Relay) -> Result<Delivered, RelayError> {
    match relay.first_failure() {
        // A side that has finished need not wait for the other one.
        Some(failure) if failure.is_client && !failure.is_late => Err(RelayError::Client),
        _ if relay.upstream.is_aborted() => Err(RelayError::Upstream),
        Some(failure) if !failure.is_late => Ok(Delivered::Part),
        _ => Ok(Delivered::All),
    }
}

/// One direction of a tunnel.
struct BodyCopy<'a, R, W> {
    source: &'a mut R,
    sink: &'a mut W,
    /// Counts the bytes.
    copied: &'a Cell<u64>,
}

impl<R: BodySource, W: BodySink> Direction for BodyCopy<'_, R, W> {
    async fn copy(&mut self, progress: &Progress) -> Result<(), CopyError> {
        const RESET: CopyError = CopyError::Read(ErrorKind::ConnectionReset);
        loop {
            match self.source.step().map_err(|_| RESET)? {
                Step::Data(count) => {
                    self.copied.update(|total| total + count as u64);
                    let sent = self.sink.forward(self.source, count).await;
                    sent.map_err(CopyError::write)?;
                    progress.mark();
                }
                Step::Pending => {
                    self.sink.flush().await.map_err(CopyError::write)?;
                    let waited = wait_for_data(self.source, self.sink, progress).await;
                    waited.map_err(|error| match error {
                        RelayError::Upstream | RelayError::UpstreamReset => RESET,
                        RelayError::Client => CopyError::Write(ErrorKind::BrokenPipe),
                    })?;
                }
                Step::End => return Ok(()),
            }
        }
    }

    fn half_close(&mut self) -> impl Future<Output = io::Result<()>> {
        self.sink.finish(None)
    }

    fn drain(&mut self) -> impl Future<Output = ()> {
        self.sink.drain()
    }

    async fn discard(&mut self) -> Option<usize> {
        loop {
            match self.source.step().ok()? {
                Step::Data(count) => {
                    self.source.consume(count);
                    return Some(count);
                }
                Step::Pending => self.source.fill().await.ok()?,
                Step::End => return None,
            }
        }
    }
}
