//! Decides whether a failed attempt counts against its endpoint in outlier detection.
//!
//! A client can make a healthy endpoint fail, with a short deadline, a slow upload or a huge head.
//! Such failures must not count, or any client could get endpoints ejected.

pub(super) mod hang;

use std::time::Duration;

use tokio::time::Instant;

use super::outcome::AttemptResult;
use super::request::UpstreamRequest;
use super::retry_policy::AttemptFailure;
use super::retry_state::RetryState;
use crate::cluster::{AttemptOutcome, ConnectError};
use crate::http::reply::ReplyReason;
use crate::http::request::context::RequestContext;

/// A timeout says nothing about an endpoint if the client left it less time than this.
const FAIR_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// An endpoint that fails sooner than this did not give up on a slow upload: servers wait longer.
const SERVER_READ_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// How an attempt that started at `started` counts against its endpoint, if it does.
pub(super) fn endpoint_failure(
    request: &UpstreamRequest<'_>,
    result: &AttemptResult,
    started: Instant,
    is_oversized: bool,
) -> Option<AttemptOutcome> {
    let context = request.context;
    // The client's content type chose a version that the endpoint may not speak.
    if request.http() != request.upstream.cluster.http {
        return None;
    }
    match result {
        AttemptResult::Failed(AttemptFailure::TimedOut, _)
        | AttemptResult::Aborted(ReplyReason::ResponseTimeout) => {
            let blames_client = context.upload.awaits_client() || is_cut_short(context, started);
            (!blames_client).then_some(AttemptOutcome::LocalFailure)
        }
        AttemptResult::Failed(..) if is_oversized => None,
        AttemptResult::Failed(..) => {
            // Every server eventually gives up on a body that is withheld or trickles in. It does
            // not matter which side the upload was waiting for: a slow client can choose that, too.
            let blames_client =
                !context.upload.is_complete() && started.elapsed() >= SERVER_READ_TIMEOUT_MIN;
            (!blames_client).then_some(AttemptOutcome::Broken)
        }
        _ => None,
    }
}

/// Records a failure to get a connection to `endpoint`.
pub(super) fn record_connect_error(
    request: &UpstreamRequest<'_>,
    endpoint: usize,
    error: &ConnectError,
    retries: &RetryState<'_>,
) {
    let upstream = request.upstream;
    match *error {
        ConnectError::SniMismatch(_)
        | ConnectError::Overflow
        | ConnectError::NoCertificate
        | ConnectError::Abandoned => return,
        ConnectError::DeadlineExceeded => return upstream.counters().timeouts.increment(),
        ConnectError::DeadlineWhileConnecting(since) => {
            upstream.counters().timeouts.increment();
            if !had_time_to_connect(request.context, since) {
                return;
            }
            upstream.endpoints[endpoint].backoff.record(false);
        }
        ConnectError::Failed(_) | ConnectError::Tls(_) | ConnectError::TimedOut => {}
    }
    if !retries.is_reported_slow() {
        upstream.record_connect_failure(endpoint);
    }
}

/// Whether a connect that started at `since` had a second, or most of the request's time.
fn had_time_to_connect(context: &RequestContext<'_>, since: Instant) -> bool {
    let deadlines = &context.deadlines;
    let is_drained = deadlines.drain().is_some_and(|it| it.has_passed());
    let enough = FAIR_TIMEOUT_MIN.min(since - context.started);
    let deadline = deadlines.before_attempt();
    let had_enough = deadline.is_some_and(|deadline| deadline.at - since >= enough);
    had_enough && !is_drained && !is_cut_short(context, since)
}

/// Whether the request has reached its fixed end, and the client left too little of that time to an
/// attempt that started at `started`: with a short `grpc-timeout`, or by using it up for its body.
fn is_cut_short(context: &RequestContext<'_>, started: Instant) -> bool {
    let Some(end) = context.deadlines.expired_end() else {
        return false;
    };
    let completed = context.upload.completed.get().unwrap_or(context.started);
    let available = end.at.saturating_duration_since(completed.max(started));
    let is_clients_choice =
        context.deadlines.is_end_from_client() || available < completed - context.started;
    is_clients_choice && available < FAIR_TIMEOUT_MIN
}
