//! One attempt at one endpoint: gets a connection, runs the exchange, and classifies its end.

mod cause;
mod http2_request;
mod instance;
mod open;
mod transport;

use std::pin::pin;

use tokio::time::Instant;

use self::http2_request::is_oversized;
use self::open::open;
use self::transport::{Delivery, over_http1, over_http2, over_tcp};
use super::blame;
use super::exchange::Exchange;
use super::outcome::{AttemptResult, ExchangeEnd, Outcome};
use super::request::UpstreamRequest;
use super::retry_policy::AttemptFailure;
use super::retry_state::RetryState;
use super::silence::SilentWait;
use super::span::TracedAttempt;
use super::suspended::{Opened, Suspended};
use super::upload::Upload;
use crate::cluster::ConnectError;
use crate::http::reply::ReplyReason;
use crate::http::request::client::{Client, unless_disconnected};
use crate::http::request::deadlines::{Timeout, within};
use crate::http::request::record::RequestRecord;
use crate::protocol::io::{RequestBody, ResponseError, ResponseWriter};
use crate::protocol::message::HeadError;
use crate::stats::flags::ResponseFlag;

/// Sends the request to the endpoint with index `endpoint`, and relays the response unless it is to
/// be retried.
pub(super) async fn attempt<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    endpoint: usize,
    retries: &mut RetryState<'_>,
    record: &mut RequestRecord<'_>,
) -> AttemptResult {
    let (context, upstream) = (request.context, request.upstream);
    let _in_use = upstream.endpoints[endpoint].enter();
    let span = TracedAttempt::start(request, endpoint, record.attempts);
    let is_oversized = is_oversized(request, endpoint);
    let opened = if let Some(pooled) = open::take_pooled(request, endpoint, retries, is_oversized) {
        Some(Ok(pooled))
    } else {
        let opening = pin!(open(request, client.timer, endpoint, retries, is_oversized));
        let wait = SilentWait {
            request,
            retries,
            endpoint,
            started: record.started,
        };
        unless_disconnected(client.writer, &mut upload.body, wait.connection(opening)).await
    };
    let opened = match opened {
        Some(Ok(opened)) => opened,
        Some(Err(error)) => {
            blame::record_connect_error(request, endpoint, &error, retries);
            cause::note_connect_error(upstream, endpoint, &error, record);
            let mut result = classify_connect_error(request, &error, record);
            instance::note_result(upstream, endpoint, &mut result, retries);
            TracedAttempt::finish(span, &result, record);
            return result;
        }
        None => return AttemptResult::Finished(Outcome::Disconnected),
    };
    let state = context.upload;
    let owes_continue = request.expects_continue && !request.forwards_expect;
    if owes_continue && !send_continue(request, client, upload).await {
        return AttemptResult::Finished(Outcome::Disconnected);
    }
    // Read the clock only if it matters. Neither a per-try timeout nor the time that an endpoint
    // waits for the body may include the wait for a connection.
    let is_timed = context.deadlines.per_try_timeout().is_some() || !state.is_complete();
    let is_late = record.attempts > 1 || context.was_delayed || retries.has_paused();
    let started = match is_timed || is_late {
        true => Instant::now(),
        false => record.started,
    };
    state.progress.restart(started);
    state.is_delivered.set(false);
    retries.note_connected();
    upstream.counters().requests.increment();
    let exchange = &mut Exchange {
        request,
        client,
        endpoint,
        retries,
        record,
        span: span.as_deref(),
        started,
        has_received_continue: false,
        is_resumed: false,
    };
    let (end, delivery) = match opened {
        Opened::Http1(connection) => over_http1(exchange, upload, connection).await,
        Opened::Http2(slot) => over_http2(exchange, upload, slot, None).await,
        Opened::Tcp(connection) => Box::pin(over_tcp(exchange, upload, connection)).await,
    };
    let result = conclude(exchange, end, delivery, is_oversized);
    TracedAttempt::finish(span, &result, record);
    result
}

/// Like [`attempt`], but continues the suspended attempt if there is one.
pub(super) async fn resume_or_attempt<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    endpoint: usize,
    retries: &mut RetryState<'_>,
    record: &mut RequestRecord<'_>,
) -> AttemptResult {
    let Some(suspended) = retries.suspended.take() else {
        return attempt(request, client, upload, endpoint, retries, record).await;
    };
    let Suspended {
        stream,
        opened,
        started,
        span,
    } = *suspended;
    let span =
        span.and_then(|span| TracedAttempt::resume(request, endpoint, record.attempts, span));
    let _in_use = request.upstream.endpoints[endpoint].enter();
    request.context.upload.progress.restart(started);
    retries.note_connected();
    let exchange = &mut Exchange {
        request,
        client,
        endpoint,
        retries,
        record,
        span: span.as_deref(),
        started,
        has_received_continue: false,
        is_resumed: true,
    };
    let (end, delivery) = match opened {
        Opened::Http1(connection) | Opened::Tcp(connection) => {
            over_http1(exchange, upload, connection).await
        }
        Opened::Http2(slot) => over_http2(exchange, upload, slot, stream).await,
    };
    // The request had arrived, so the connection was not stale.
    let delivery = Delivery {
        is_unsent: false,
        is_reused: false,
        ..delivery
    };
    let result = conclude(exchange, end, delivery, false);
    TracedAttempt::finish(span, &result, record);
    result
}

/// Classifies the end of an exchange, and counts a failure against its endpoint.
#[inline(always)]
fn conclude<W>(
    exchange: &mut Exchange<'_, '_, '_, '_, W>,
    end: ExchangeEnd,
    delivery: Delivery,
    is_oversized: bool,
) -> AttemptResult {
    let (request, endpoint, started) = (exchange.request, exchange.endpoint, exchange.started);
    let mut result = classify(request, end, delivery, exchange.record);
    instance::note_result(request.upstream, endpoint, &mut result, exchange.retries);
    if matches!(result, AttemptResult::Finished(Outcome::Relayed)) {
        return result;
    }
    exchange.record.cause = cause::of_result(&result);
    if !exchange.retries.is_reported_slow()
        && let Some(failure) = blame::endpoint_failure(request, &result, started, is_oversized)
    {
        let ended = exchange.record.ended.unwrap_or(started);
        request
            .upstream
            .record_failure(endpoint, failure, || ended - started);
        if let Some(cause) = exchange.record.cause {
            request.upstream.note_cause(endpoint, cause);
        }
    }
    // The wait for a retry starts now, however long the client has been silent.
    request.context.upload.progress.mark();
    result
}

/// Sends 100 Continue if the client still waits for it. False if the client has disconnected.
async fn send_continue<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &Upload<'_, B>,
) -> bool {
    let context = request.context;
    if context.upload.has_sent_continue.replace(true) || !upload.is_untouched() {
        return true;
    }
    let sending = pin!(client.writer.send_continue());
    let deadline = || context.deadlines.before_response();
    matches!(within(client.timer, deadline, sending).await, Ok(Ok(())))
}

/// The reply to a request whose deadline passed while it waited for a connection or a retry.
pub(super) fn wait_timeout_reason(cause: Timeout, record: &mut RequestRecord<'_>) -> ReplyReason {
    record.note_timeout(cause);
    match cause {
        Timeout::Drain => ReplyReason::Drained,
        _ => ReplyReason::ResponseTimeout,
    }
}

fn classify_connect_error(
    request: &UpstreamRequest<'_>,
    error: &ConnectError,
    record: &mut RequestRecord<'_>,
) -> AttemptResult {
    let reason = match error {
        ConnectError::Failed(error) => {
            tracing::debug!(%error, "failed to connect to an upstream");
            ReplyReason::ConnectFailed
        }
        ConnectError::Tls(kind) => ReplyReason::TlsHandshake(*kind),
        // Retry this as well: another endpoint may have a certificate for the name.
        ConnectError::SniMismatch(error) => return classify_connect_error(request, error, record),
        ConnectError::TimedOut | ConnectError::Abandoned => ReplyReason::ConnectTimeout,
        ConnectError::NoCertificate => {
            return AttemptResult::Aborted(ReplyReason::NoServiceCertificate);
        }
        ConnectError::Overflow => return AttemptResult::Aborted(ReplyReason::Overflow),
        ConnectError::DeadlineExceeded | ConnectError::DeadlineWhileConnecting(_) => {
            let deadline = request.context.deadlines.before_attempt();
            let cause = deadline.map_or(Timeout::Route, |deadline| deadline.cause);
            return AttemptResult::Aborted(wait_timeout_reason(cause, record));
        }
    };
    AttemptResult::Failed(AttemptFailure::NotSent, reason)
}

/// What the end of an exchange means for the request.
#[inline]
fn classify(
    request: &UpstreamRequest<'_>,
    end: ExchangeEnd,
    delivery: Delivery,
    record: &mut RequestRecord<'_>,
) -> AttemptResult {
    match end {
        ExchangeEnd::Complete(_) | ExchangeEnd::Truncated => {
            AttemptResult::Finished(Outcome::Relayed)
        }
        ExchangeEnd::Reply(reply) => AttemptResult::Finished(Outcome::Reply(reply)),
        ExchangeEnd::Disconnected => {
            request.upstream.counters().resets_sent.increment();
            AttemptResult::Finished(Outcome::Disconnected)
        }
        ExchangeEnd::Retry => AttemptResult::Retry,
        ExchangeEnd::Silent => {
            request.upstream.counters().resets_sent.increment();
            let silent = record.endpoint.as_ref();
            let reason = silent.map(|it| format!("sent again, because {} fell silent", it.label));
            record.repeat = reason.map(Into::into);
            AttemptResult::Failed(AttemptFailure::Silent, ReplyReason::UpstreamSilent)
        }
        ExchangeEnd::Unresponsive => AttemptResult::NeedsRace,
        ExchangeEnd::Upgraded | ExchangeEnd::UpgradeDeclined => {
            AttemptResult::Aborted(ReplyReason::UpgradeDeclined)
        }
        ExchangeEnd::NoResponse(error) => classify_response_error(request, error, delivery),
        ExchangeEnd::TimedOut(cause) => classify_timeout(request, cause, record),
    }
}

fn classify_response_error(
    request: &UpstreamRequest<'_>,
    error: ResponseError,
    delivery: Delivery,
) -> AttemptResult {
    use AttemptFailure::{NotSent, Refused, Reset};
    use AttemptResult::{Aborted, Failed, Stale};
    let counters = request.upstream.counters();
    match error {
        ResponseError::ConnectionClosed => {
            counters.resets_received.increment();
            let failure = if delivery.is_unsent { NotSent } else { Reset };
            let reason = if delivery.is_silent {
                ReplyReason::UpstreamSilent
            } else {
                ReplyReason::UpstreamClosed
            };
            if delivery.is_reused && request.context.upload.is_resendable.get() {
                Stale(failure, reason)
            } else {
                Failed(failure, reason)
            }
        }
        // The upstream is closing the connection gracefully, so another one will work.
        ResponseError::NotProcessed if delivery.is_reused => {
            Stale(NotSent, ReplyReason::UpstreamRefused)
        }
        ResponseError::NotProcessed => Failed(NotSent, ReplyReason::UpstreamRefused),
        ResponseError::Refused => Failed(Refused, ReplyReason::UpstreamRefused),
        ResponseError::StreamReset => {
            counters.resets_received.increment();
            Failed(Reset, ReplyReason::UpstreamReset)
        }
        // Another attempt would get the same response, and the endpoint is not at fault.
        ResponseError::Malformed(HeadError::TooLarge) => Aborted(ReplyReason::ResponseHeadTooLarge),
        ResponseError::Malformed(error) => {
            tracing::debug!(%error, "malformed response from an upstream");
            Failed(Reset, ReplyReason::InvalidResponse)
        }
    }
}

/// What a timeout before the response head means for the request.
fn classify_timeout(
    request: &UpstreamRequest<'_>,
    cause: Timeout,
    record: &mut RequestRecord<'_>,
) -> AttemptResult {
    let counters = request.upstream.counters();
    let awaits_client = request.context.upload.awaits_client();
    record.note_timeout(cause);
    let reason = match cause {
        Timeout::Drain => {
            counters.resets_sent.increment();
            ReplyReason::Drained
        }
        Timeout::Request => ReplyReason::RequestTimeout,
        Timeout::Idle if awaits_client => ReplyReason::BodyTimeout,
        // A gRPC call may stream its request until its deadline, so the client is not late.
        _ if awaits_client && !request.is_grpc => ReplyReason::BodyTimeout,
        Timeout::PerTry => {
            counters.per_try_timeouts.increment();
            return AttemptResult::Failed(AttemptFailure::TimedOut, ReplyReason::ResponseTimeout);
        }
        Timeout::Idle | Timeout::MaxStreamDuration | Timeout::Grpc | Timeout::Route => {
            if cause == Timeout::Idle {
                let details = "the upstream was silent for the idle timeout";
                record.fail(ResponseFlag::StreamIdleTimeout, details);
            }
            counters.timeouts.increment();
            ReplyReason::ResponseTimeout
        }
    };
    AttemptResult::Aborted(reason)
}
