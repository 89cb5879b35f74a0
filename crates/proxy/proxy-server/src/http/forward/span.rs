//! The span of one attempt, which the upstream gets as its parent.

use std::cell::Cell;

use http::Version;
use proxy_trace::{AttemptSpan, Exchange, Trace};
use tokio::time::Instant;

use super::outcome::{AttemptResult, Outcome};
use super::request::UpstreamRequest;
use super::suspended::SuspendedSpan;
use crate::cluster::Endpoint;
use crate::http::request::record::RequestRecord;
use crate::protocol::grpc;
use crate::protocol::message::ResponseHead;
use crate::stats::flags::ResponseFlag;

/// An attempt of a traced request. Its span is recorded when this is dropped, so an attempt that
/// loses a race has one too.
pub(super) struct TracedAttempt<'a> {
    pub(super) trace: Trace,
    request: &'a UpstreamRequest<'a>,
    endpoint: &'a Endpoint,
    resend_count: u32,
    started: Instant,
    ended: Option<Instant>,
    /// The upstream's own response, before any filter.
    response: Cell<Option<UpstreamResponse>>,
    end: End,
}

#[derive(Clone, Copy)]
struct UpstreamResponse {
    version: Version,
    status: u16,
    grpc_status: Option<u16>,
}

#[derive(Clone, Copy)]
enum End {
    /// The upstream responded, and the status says how it went.
    Responded,
    Failed(ResponseFlag, &'static str),
    /// The proxy or its client no longer needed the attempt.
    Cancelled,
    /// The attempt continues in a race, which records its span.
    Suspended,
}

impl<'a> TracedAttempt<'a> {
    /// Starts the span of the request's attempt number `number`, from 1, if the request is traced.
    /// Boxed, to keep the future of every other request small.
    #[inline]
    pub(super) fn start(
        request: &'a UpstreamRequest<'a>,
        endpoint: usize,
        number: u32,
    ) -> Option<Box<Self>> {
        let parent = request.context.trace.as_ref()?;
        Some(Box::new(Self {
            trace: parent.child(&mut *request.context.worker().rng()),
            request,
            endpoint: &request.upstream.endpoints[endpoint],
            resend_count: number.saturating_sub(1),
            started: Instant::now(),
            ended: None,
            response: Cell::new(None),
            end: End::Cancelled,
        }))
    }

    /// What [`Self::resume`] needs.
    pub(super) fn suspend(&self) -> SuspendedSpan {
        SuspendedSpan {
            trace: self.trace,
            started: self.started,
        }
    }

    /// Like [`Self::start`], but continues the span of a suspended attempt.
    pub(super) fn resume(
        request: &'a UpstreamRequest<'a>,
        endpoint: usize,
        number: u32,
        suspended: SuspendedSpan,
    ) -> Option<Box<Self>> {
        let mut span = Self::start(request, endpoint, number)?;
        (span.trace, span.started) = (suspended.trace, suspended.started);
        Some(span)
    }

    pub(super) fn note_response(&self, head: &ResponseHead) {
        let is_grpc = self.request.is_grpc;
        self.response.set(Some(UpstreamResponse {
            version: head.version,
            status: head.status.as_u16(),
            grpc_status: is_grpc.then(|| grpc::status(&head.headers)).flatten(),
        }));
    }

    /// Ends the span, if there is one. One that is merely dropped counts as cancelled.
    #[inline]
    pub(super) fn finish(
        span: Option<Box<Self>>,
        result: &AttemptResult,
        record: &RequestRecord<'_>,
    ) {
        if let Some(mut span) = span {
            span.note_result(result, record);
        }
    }

    fn note_result(&mut self, result: &AttemptResult, record: &RequestRecord<'_>) {
        self.end = match result {
            AttemptResult::Finished(Outcome::Relayed) => {
                // The request's span ends at the same instant.
                self.ended = record.ended;
                if let Some(response) = self.response.get_mut() {
                    response.grpc_status = response.grpc_status.or(record.grpc_status);
                }
                record.flag.map_or(End::Responded, interruption)
            }
            AttemptResult::Finished(_) => End::Cancelled,
            AttemptResult::NeedsRace => End::Suspended,
            AttemptResult::Retry => End::Responded,
            AttemptResult::Aborted(reason)
            | AttemptResult::Failed(_, reason)
            | AttemptResult::Stale(_, reason) => End::Failed(reason.flag(), reason.details()),
        };
    }

    fn record(&self) {
        let (request, endpoint, response) = (self.request, self.endpoint, self.response.get());
        let (cluster, target) = (&request.upstream.cluster, request.target);
        let (failure, details) = match self.end {
            End::Failed(flag, details) => (Some(flag.code()), details),
            End::Responded | End::Cancelled => (None, ""),
            End::Suspended => return,
        };
        let exchange = Exchange {
            context: self.trace.span,
            started: self.started.into_std(),
            ended: self.ended.unwrap_or_else(Instant::now).into_std(),
            method: request.head.method.as_str(),
            scheme: if cluster.tls.is_some() {
                "https"
            } else {
                "http"
            },
            host: request.endpoint_host(endpoint).unwrap_or(target.host),
            path: target.path.full(),
            query: target.query.strip_prefix('?').unwrap_or_default(),
            headers: &request.context.received.headers,
            is_grpc: request.is_grpc,
            version: response.map(|response| response.version),
            peer_address: peer_address(endpoint),
            peer_port: endpoint.socket.is_none().then(|| endpoint.address.port()),
            cluster: Some(&cluster.name),
            status: response.map(|response| response.status),
            grpc_status: response.and_then(|response| response.grpc_status),
            failure,
            details,
        };
        request.context.worker().spans.record_attempt(&AttemptSpan {
            exchange,
            resend_count: self.resend_count,
            is_mirror: request.is_mirror,
            is_cancelled: matches!(self.end, End::Cancelled),
        });
    }
}

impl Drop for TracedAttempt<'_> {
    fn drop(&mut self) {
        if self.trace.span.is_sampled {
            self.record();
        }
    }
}

/// The end of an attempt whose response was interrupted with this flag.
fn interruption(flag: ResponseFlag) -> End {
    match flag {
        ResponseFlag::UpstreamTermination | ResponseFlag::UpstreamReset => {
            End::Failed(flag, "the upstream aborted its response")
        }
        ResponseFlag::UpstreamTimeout
        | ResponseFlag::StreamDuration
        | ResponseFlag::StreamIdleTimeout => End::Failed(flag, "the response timed out"),
        _ => End::Cancelled,
    }
}

/// The socket path, or the IP address as it is already formatted in the label.
fn peer_address(endpoint: &Endpoint) -> &str {
    if let Some(path) = &endpoint.socket {
        return path;
    }
    let (ip, _port) = endpoint.label.rsplit_once(':').unwrap_or_default();
    ip.trim_matches(['[', ']'])
}
