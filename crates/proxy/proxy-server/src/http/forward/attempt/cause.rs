//! Records why an attempt got no response, for its request and its endpoint.

use mesh_report::cause::Cause;

use crate::cluster::{ConnectError, Upstream};
use crate::http::forward::outcome::AttemptResult;
use crate::http::reply::ReplyReason;
use crate::http::request::record::RequestRecord;

/// If a retry succeeds, the request is still listed, because nothing else would show this failure.
#[cold]
pub(super) fn note_connect_error(
    upstream: &Upstream,
    endpoint: usize,
    error: &ConnectError,
    record: &mut RequestRecord<'_>,
) {
    record.cause = error.cause(&upstream.cluster);
    if let (Some(cause), None) = (record.cause, &record.repeat) {
        let label = &upstream.endpoints[endpoint].label;
        let reason = format!("retried, because the connect to {label} failed: {cause}");
        record.repeat = Some(reason.into());
    }
}

/// Why an attempt that had a connection failed, if the upstream is the cause.
#[cold]
pub(super) fn of_result(result: &AttemptResult) -> Option<Cause> {
    let (AttemptResult::Failed(_, reason)
    | AttemptResult::Stale(_, reason)
    | AttemptResult::Aborted(reason)) = result
    else {
        return None;
    };
    Some(match reason {
        ReplyReason::UpstreamClosed | ReplyReason::UpstreamReset => Cause::ConnectionReset,
        ReplyReason::UpstreamRefused | ReplyReason::NotDelivered => Cause::RequestRefused,
        ReplyReason::UpstreamSilent | ReplyReason::ResponseTimeout => Cause::ResponseTimeout,
        ReplyReason::InvalidResponse => Cause::UnexpectedResponse,
        _ => return None,
    })
}
