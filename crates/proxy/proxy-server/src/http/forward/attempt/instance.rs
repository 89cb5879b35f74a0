//! What a failed attempt means if its endpoint is an instance of a Service.

use crate::cluster::Upstream;
use crate::http::forward::outcome::AttemptResult;
use crate::http::forward::retry_policy::AttemptFailure;
use crate::http::forward::retry_state::RetryState;
use crate::http::reply::ReplyReason;

/// Steers the next attempt away from an instance that failed, and words the error for its caller.
#[inline]
pub(super) fn note_result(
    upstream: &Upstream,
    endpoint: usize,
    result: &mut AttemptResult,
    retries: &mut RetryState<'_>,
) {
    let (AttemptResult::Failed(failure, reason) | AttemptResult::Stale(failure, reason)) = result
    else {
        return;
    };
    if upstream.cluster.service.is_none() {
        return;
    }
    // Also after a stale connection: a new one to a dead node would take the connect timeout.
    retries.avoid(endpoint);
    if *failure == AttemptFailure::Refused {
        upstream.endpoints[endpoint].backoff.record(false);
    }
    *reason = match *reason {
        ReplyReason::ConnectFailed => ReplyReason::NodeUnreachable,
        ReplyReason::TlsHandshake(kind) => ReplyReason::NodeHandshake(kind),
        ReplyReason::UpstreamRefused => ReplyReason::NotDelivered,
        other => other,
    };
}
