//! Decides when a request stops waiting for an endpoint that has fallen silent, or whose probe has timed
//! out.

use std::pin::Pin;
use std::time::Duration;

use http::Method;
use tokio::time::Instant;

use super::outcome::ExchangeEnd;
use super::request::UpstreamRequest;
use super::retry_state::RetryState;
use crate::cluster::{ConnectError, Contact, SILENCE_TIMEOUT, abandon_when};
use crate::protocol::io::ResponseError;
use crate::protocol::message::Framing;

/// A call that was sent this long before the silence began is a session, such as a long poll.
const SESSION_AGE: Duration = Duration::from_secs(2);
/// How long a new call to a Service waits, if only its caller can repeat it at another instance.
const NEW_CALL_TIMEOUT: Duration = Duration::from_secs(7);

/// A request that waits for a connection, or for its response head.
#[derive(Clone, Copy)]
pub(super) struct SilentWait<'a> {
    pub(super) request: &'a UpstreamRequest<'a>,
    pub(super) retries: &'a RetryState<'a>,
    pub(super) endpoint: usize,
    pub(super) started: Instant,
}

impl SilentWait<'_> {
    /// Awaits `opening`, unless the request is better off at another endpoint. Nothing of it has been
    /// written, so any request may move on.
    pub(super) fn connection<T>(
        self,
        opening: Pin<&mut impl Future<Output = Result<T, ConnectError>>>,
    ) -> impl Future<Output = Result<T, ConnectError>> {
        abandon_when(opening, move || self.should_abandon_connect())
    }

    #[cold]
    fn should_abandon_connect(&self) -> bool {
        let (upstream, upload) = (self.request.upstream, self.request.context.upload);
        // The kernel of a frozen machine accepts the connection, and the TLS handshake then hangs.
        let is_unresponsive = upstream.is_unresponsive(self.endpoint, self.started);
        self.retries.may_leave_unsent(upload)
            && ((upstream.is_unreachable(self.endpoint) && self.has_alternative())
                || (is_unresponsive && self.may_use_healthy()))
    }

    /// How the exchange on the connection with `contact` ends, or `None` if it keeps waiting. The worker
    /// wakes the task when there is a reason to ask.
    #[inline(always)]
    pub(super) fn end(&self, contact: &Contact) -> Option<ExchangeEnd> {
        if let Some(silence) = contact.silence() {
            return self.end_after_silence(silence);
        }
        let is_unresponsive = self
            .request
            .upstream
            .is_unresponsive(self.endpoint, self.started);
        (is_unresponsive && self.may_race()).then_some(ExchangeEnd::Unresponsive)
    }

    /// Whether a copy of the request may go elsewhere while this one still waits. A write may not: its
    /// late copy could overwrite a newer one.
    #[cold]
    fn may_race(&self) -> bool {
        let (request, context) = (self.request, self.request.context);
        matches!(request.head.method, Method::GET | Method::HEAD)
            && matches!(context.framing, Framing::Empty | Framing::Length(0))
            && context.upload.is_delivered.get()
            && !request.is_mirror
            && request.can_hedge(self.endpoint)
            && self.retries.may_suspend()
            && self.may_use_healthy()
    }

    /// One slow probe does not take a session from its endpoint: new requests would still go there.
    fn may_use_healthy(&self) -> bool {
        let upstream = self.request.upstream;
        let request = self.request;
        let has_session = request.affinity.key.is_some() || request.context.route.sticky.is_some();
        let avoid = [&self.retries.failed[..], &[self.endpoint]].concat();
        !(has_session && upstream.is_available(self.endpoint))
            && self
                .group()
                .is_some_and(|group| upstream.has_healthy(group, &avoid))
    }

    fn has_alternative(&self) -> bool {
        let upstream = self.request.upstream;
        let silent = &upstream.endpoints[self.endpoint];
        self.group()
            .is_some_and(|group| upstream.has_alternative(group, silent))
    }

    /// The endpoints that could take the request, unless it is for one instance.
    fn group(&self) -> Option<usize> {
        let request = self.request;
        let group = request.upstream.group(request.subset);
        group.filter(|_| request.instance_name.is_none() && request.instance.is_none())
    }

    #[cold]
    fn end_after_silence(&self, silence: Duration) -> Option<ExchangeEnd> {
        let (request, upstream) = (self.request, self.request.upstream);
        if self.retries.may_leave_silent(request.context.upload) && self.has_alternative() {
            return Some(ExchangeEnd::Silent);
        }
        // A Cluster's connection ends as a whole, whereas a Service's outlasts the outage.
        upstream.cluster.service.as_ref()?;
        let waited = self.started.elapsed();
        let is_new = waited <= silence + SESSION_AGE;
        // The connection may have been idle before the call.
        let silence = silence.min(waited);
        let gives_up = if is_new {
            silence >= SILENCE_TIMEOUT || (silence >= NEW_CALL_TIMEOUT && self.has_alternative())
        } else {
            // A quiet gRPC stream has no response head either.
            !request.is_grpc && silence >= SILENCE_TIMEOUT && self.has_alternative()
        };
        gives_up.then_some(ExchangeEnd::NoResponse(ResponseError::ConnectionClosed))
    }
}
