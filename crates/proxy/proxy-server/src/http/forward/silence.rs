//! Decides when a request stops waiting for the response of an endpoint that has fallen silent.

use std::time::Duration;

use tokio::time::Instant;

use super::outcome::ExchangeEnd;
use super::request::UpstreamRequest;
use super::retry_state::RetryState;
use crate::cluster::SILENCE_TIMEOUT;
use crate::protocol::io::ResponseError;

/// A call that was sent this long before the silence began is a session, such as a long poll.
const SESSION_AGE: Duration = Duration::from_secs(2);
/// How long a new call to a Service waits, if only its caller can repeat it at another instance.
const NEW_CALL_TIMEOUT: Duration = Duration::from_secs(7);

/// A request that waits for its response head.
pub(super) struct SilentWait<'a> {
    pub(super) request: &'a UpstreamRequest<'a>,
    pub(super) retries: &'a RetryState<'a>,
    pub(super) endpoint: usize,
    pub(super) started: Instant,
}

impl SilentWait<'_> {
    /// How the exchange ends after this much `silence`, or `None` if it keeps waiting.
    #[cold]
    pub(super) fn end(&self, silence: Duration) -> Option<ExchangeEnd> {
        let (request, upstream) = (self.request, self.request.upstream);
        let has_alternative = || {
            let group = upstream.group(request.subset);
            request.instance_name.is_none()
                && request.instance.is_none()
                && group.is_some_and(|group| {
                    upstream.has_alternative(group, &upstream.endpoints[self.endpoint])
                })
        };
        if self.retries.may_leave_silent(request.context.upload) && has_alternative() {
            return Some(ExchangeEnd::Silent);
        }
        // A Cluster's connection ends as a whole, whereas a Service's outlasts the outage.
        upstream.cluster.service.as_ref()?;
        let waited = self.started.elapsed();
        let is_new = waited <= silence + SESSION_AGE;
        // The connection may have been idle before the call.
        let silence = silence.min(waited);
        let gives_up = if is_new {
            silence >= SILENCE_TIMEOUT || (silence >= NEW_CALL_TIMEOUT && has_alternative())
        } else {
            // A quiet gRPC stream has no response head either.
            !request.is_grpc && silence >= SILENCE_TIMEOUT && has_alternative()
        };
        gives_up.then_some(ExchangeEnd::NoResponse(ResponseError::ConnectionClosed))
    }
}
