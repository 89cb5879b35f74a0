//! The retry loop: picks an endpoint and makes an attempt, until one decides the request.

use std::pin::pin;
use std::time::Duration;

use proxy_balance::PickContext;
use tokio::time::sleep;

use super::attempt::{attempt, wait_timeout_reason};
use super::hedge::{Choice, race};
use super::outcome::{AttemptResult, Outcome};
use super::request::{InstanceTarget, UpstreamRequest};
use super::retry_policy::AttemptFailure::{NotSent, Refused, Silent};
use super::retry_state::RetryState;
use super::upload::Upload;
use crate::cluster::{Pause, Undelivered};
use crate::http::reply::ReplyReason;
use crate::http::request::client::{Client, unless_disconnected};
use crate::http::request::deadlines::within;
use crate::http::request::record::RequestRecord;
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::stats::counters::GaugeGuard;

/// How many pooled connections may turn out to be closed before that counts as a failed attempt.
const STALE_CONNECTIONS_MAX: u32 = 3;
/// The same for HTTP/2 connections that close gracefully.
const GOAWAYS_MAX: u32 = 8;
/// After this many, the request shares no further connection. On a busy upstream that recycles its
/// connections, newer requests could otherwise use up each one first.
const SHARED_GOAWAYS_MAX: u32 = 3;

/// Makes attempts until a response is relayed or no retry is left.
pub(super) async fn dispatch<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    retries: &mut RetryState<'_>,
    record: &mut RequestRecord<'_>,
) -> Outcome {
    let upstream = request.upstream;
    let _active = GaugeGuard::new(&upstream.counters().requests_active);
    let tunnel_permit = request.upgrade.as_ref().map(|_| upstream.tunnel_permit());
    let Ok(_tunnel_permit) = tunnel_permit.transpose() else {
        return ReplyReason::TunnelOverflow.into();
    };
    let Ok(permit) = upstream.request_permit(request.http()) else {
        return ReplyReason::Overflow.into();
    };
    retries.request_permit = permit;
    match try_endpoints(request, client, upload, retries, record).await {
        Ok(outcome) => outcome,
        // Boxed, so that it does not enlarge the future of every other request.
        Err(pause) => {
            Box::pin(wait_for_instance(
                request, client, upload, retries, record, pause,
            ))
            .await
        }
    }
}

/// Offers a call to its Service's current instances after each pause.
async fn wait_for_instance<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    retries: &mut RetryState<'_>,
    record: &mut RequestRecord<'_>,
    mut pause: Pause,
) -> Outcome {
    let context = request.context;
    loop {
        let delay = pause.duration(&mut *context.worker().rng());
        if let Err(outcome) = back_off(request, client, upload, delay, record).await {
            return outcome;
        }
        drop(pause);
        let Some(upstream) = context
            .worker()
            .routing()
            .upstream(&request.upstream.configured)
        else {
            return ReplyReason::NoCluster.into();
        };
        let mut request = request.clone();
        request.upstream = &upstream;
        let mut next = retries.after_pause(&upstream);
        pause = match try_endpoints(&request, client, upload, &mut next, record).await {
            Ok(outcome) => return outcome,
            Err(pause) => pause,
        };
        retries.take_back(next);
    }
}

/// Makes attempts at the endpoints of `request.upstream`. Returns a pause if the request is to wait
/// for an instance.
async fn try_endpoints<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    retries: &mut RetryState<'_>,
    record: &mut RequestRecord<'_>,
) -> Result<Outcome, Pause> {
    let (context, upstream) = (request.context, request.upstream);
    let group = upstream.group(request.subset);
    let (mut stale_connections, mut goaways) = (0, 0);
    loop {
        let Some(choice) = group.and_then(|group| pick(request, retries, group)) else {
            if let Some(pause) = retries.claim_pause(Undelivered::NoInstance) {
                return Err(pause);
            }
            upstream.counters().none_healthy.increment();
            return Ok(ReplyReason::NoHealthyUpstream.into());
        };
        record.endpoint = Some(upstream.endpoints[choice.endpoint].clone());
        record.attempts += 1;
        let mut result = if retries.allows_hedging() && request.can_hedge(choice.endpoint) {
            AttemptResult::NeedsRace
        } else {
            attempt(request, client, upload, choice.endpoint, retries, record).await
        };
        if matches!(result, AttemptResult::NeedsRace) {
            // Boxed, so that it does not enlarge the future of every other request.
            result = Box::pin(race(request, client, upload, choice, retries, record)).await;
        }
        match result {
            AttemptResult::Stale(_, ReplyReason::UpstreamRefused) => goaways += 1,
            AttemptResult::Stale(..) => stale_connections += 1,
            _ => {}
        }
        retries.is_suspect |= goaways >= SHARED_GOAWAYS_MAX;
        let is_unprocessed = match result {
            AttemptResult::Finished(outcome) => {
                if matches!(outcome, Outcome::Relayed) {
                    retries.finish();
                    record.retry_denied = retries.denied;
                }
                return Ok(outcome);
            }
            AttemptResult::Aborted(reason) => return Ok(reason.into()),
            AttemptResult::Retry | AttemptResult::NeedsRace => false,
            AttemptResult::Stale(failure, _)
                if stale_connections <= STALE_CONNECTIONS_MAX
                    && goaways <= GOAWAYS_MAX
                    && retries.claim_resend(failure, context.upload) =>
            {
                continue;
            }
            AttemptResult::Stale(failure, reason) | AttemptResult::Failed(failure, reason) => {
                retries.avoid(choice.endpoint);
                if retries.is_refused_by_all(failure, context.upload)
                    && let Some(pause) = retries.claim_pause(Undelivered::Refused)
                {
                    return Err(pause);
                }
                if !retries.claim(failure, context.upload) {
                    record.retry_denied = retries.denied;
                    return Ok(request.explain_failure(reason).into());
                }
                matches!(failure, NotSent | Refused | Silent)
            }
        };
        retries.avoid(choice.endpoint);
        // A request that no upstream has processed can go to another endpoint at once.
        if !(is_unprocessed && upstream.has_other_than(choice.group, &retries.failed))
            && let Err(outcome) =
                back_off(request, client, upload, retries.delay(context), record).await
        {
            return Ok(outcome);
        }
    }
}

/// Picks the endpoint for the next attempt. A client that authenticates its connection stays at its
/// endpoint, unless the request has failed there or a hash decides.
#[inline(always)]
fn pick(request: &UpstreamRequest<'_>, retries: &RetryState<'_>, group: usize) -> Option<Choice> {
    let (context, upstream) = (request.context, request.upstream);
    if let Some(InstanceTarget { endpoint, .. }) = request.instance {
        return Some(Choice { group, endpoint });
    }
    if let Some(name) = request.instance_name {
        let endpoint = upstream.pick_named(name, &retries.failed)?;
        return Some(Choice { group, endpoint });
    }
    if let Some(endpoint) = upstream.pick_on_trial(group, &retries.failed) {
        return Some(Choice { group, endpoint });
    }
    if context.route.sticky.is_some()
        && let Some(endpoint) = super::sticky::endpoint(context, upstream, request.subset)
        && !retries.failed.contains(&endpoint)
    {
        return Some(Choice { group, endpoint });
    }
    let pick = PickContext {
        key: request.affinity.key,
        avoid: &retries.failed,
    };
    let pinned = context.connection.session.endpoint_in(upstream, group);
    let endpoint = pinned
        .filter(|pinned| pick.key.is_none() && !pick.avoid.contains(pinned))
        .or_else(|| upstream.pick(&mut context.worker().rng(), group, pick))?;
    Some(Choice { group, endpoint })
}

/// Waits before a retry. Fails if the client disconnects or the deadline passes first.
async fn back_off<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    delay: Duration,
    record: &mut RequestRecord<'_>,
) -> Result<(), Outcome> {
    let context = request.context;
    let delay = pin!(sleep(delay));
    let waiting = within(client.timer, || context.deadlines.before_attempt(), delay);
    match unless_disconnected(client.writer, &mut upload.body, waiting).await {
        Some(Ok(())) => Ok(()),
        Some(Err(cause)) => Err(wait_timeout_reason(cause, record).into()),
        None => Err(Outcome::Disconnected),
    }
}
