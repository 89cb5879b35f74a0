//! Selects the filters of a request, and runs their hooks in order.

use std::cell::Cell;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use http::StatusCode;
use proxy_config::compiled::Cluster;
use proxy_filters::Response;
use tokio::time::Instant;

use super::alt_svc::AltSvc;
use super::body::BodyFilters;
use super::body_limit::BodyLimit;
use super::body_prefix::{PrefixError, read_ahead};
use super::configured::Configured;
use super::forgeries::remove_forgeries;
use super::header_edits::HeaderEdits;
use super::hold::{EarlyBody, ReplyBody, holds_head, until_released};
use super::response_rewrite::ResponseRewriter;
use super::stage::{Decision, Stage};
use crate::http::reply::{LocalReply, ReplyReason};
use crate::http::request::client::Client;
use crate::http::request::context::RequestContext;
use crate::http::request::deadlines::{Deadline, Timeout, within};
use crate::http::request::head::CowHead;
use crate::net::timer::Timer;
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::protocol::message::Framing;

/// How long the filters may wait over a local reply. The request's own deadline cannot serve here,
/// because the reply may be reporting that it has passed.
const LOCAL_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The filters of one request. An empty chain does not allocate.
#[derive(Default)]
pub(crate) struct FilterChain<'a> {
    filters: Vec<Box<dyn Stage + 'a>>,
    /// How many filters, from the end, have seen a response. None of them sees a second one.
    responded: Cell<usize>,
    /// The filters of the request body so far, if it was read while a filter held back the head.
    early_body: Cell<BodyFilters>,
    /// How many filters have been asked for a filter for the request body.
    asked_for_body: Cell<usize>,
    has_header_edits: bool,
    body_prefix: Option<BodyPrefix>,
}

/// How much of the request body the filters want to see in advance.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyPrefix {
    /// The first filter that wants any. Those before it can reject a request without the cost.
    pub(crate) position: usize,
    pub(crate) bytes: usize,
}

impl<'a> FilterChain<'a> {
    /// Instantiates the filters that the config enables for a request.
    #[inline(always)]
    pub(crate) fn new(context: &mut RequestContext<'a>) -> Self {
        let mut filters: Vec<Box<dyn Stage + 'a>> = Vec::new();
        if let Some(filter) = BodyLimit::for_request(context) {
            filters.push(Box::new(filter));
        }
        let mut body_prefix: Option<BodyPrefix> = None;
        let (listener, route) = (&context.listener.filters, &context.route.filters);
        if !listener.is_empty() || !route.is_empty() || route.upstream_identity.is_some() {
            if let Some(filter) = remove_forgeries(context) {
                filters.push(Box::new(filter));
            }
            for config in route.chain(listener) {
                let filter = Configured::for_request(config, context);
                if let bytes @ 1.. = filter.body_prefix_bytes() {
                    let position = filters.len();
                    let prefix = body_prefix.get_or_insert(BodyPrefix { position, bytes });
                    prefix.bytes = prefix.bytes.max(bytes);
                }
                filters.push(Box::new(filter));
            }
        }
        #[cfg(test)]
        filters.extend(super::tests::requested_filters(context));
        // Last, like Envoy's router: next to the upstream for both the request and the response.
        let header_edits = HeaderEdits::for_request(context);
        let has_header_edits = header_edits.is_some();
        if let Some(filter) = header_edits {
            filters.push(Box::new(filter));
        }
        if context.listener.http3.is_some() && context.connection.is_tls {
            filters.push(Box::new(AltSvc));
        }
        if let Some(filter) = ResponseRewriter::for_request(context) {
            filters.push(Box::new(filter));
        }
        Self {
            filters,
            responded: Cell::new(0),
            early_body: Cell::default(),
            asked_for_body: Cell::new(0),
            has_header_edits,
            body_prefix,
        }
    }

    /// Adds the filters that the chosen cluster enables. The route's own copy of the cluster cannot
    /// decide this: it is outdated while a listener keeps its previous config.
    #[inline]
    pub(crate) fn add_for_cluster(&mut self, cluster: &Cluster) {
        if !self.has_header_edits
            && let Some(filter) = HeaderEdits::for_cluster(cluster)
        {
            self.filters.push(Box::new(filter));
            self.has_header_edits = true;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.filters.len()
    }

    pub(crate) fn body_prefix(&self) -> Option<BodyPrefix> {
        self.body_prefix
    }

    /// Runs [`Stage::on_request`] of the filters at `positions`, until one replies, or holds back
    /// the head. Returns the position of the latter.
    pub(crate) async fn on_request(
        &self,
        positions: Range<usize>,
        context: &mut RequestContext<'_>,
        timer: &mut Timer,
    ) -> Result<Option<usize>, Box<LocalReply>> {
        let mut holder = None;
        let deadlines = context.deadlines.clone();
        let mut has_waited = false;
        for position in positions {
            let filter = &*self.filters[position];
            let decision = filter.on_request(context);
            has_waited |= matches!(decision, Decision::Wait(_));
            resolve(decision, timer, || deadlines.before_attempt()).await?;
            if holds_head(filter) {
                holder = Some(position);
                break;
            }
        }
        if has_waited {
            context.was_delayed = true;
            context.upload.progress.mark();
        }
        Ok(holder)
    }

    /// Passes the request body to the filter at `position` until that releases the head.
    pub(crate) async fn feed_request_body<W: ResponseWriter>(
        &self,
        position: usize,
        context: &mut RequestContext<'_>,
        client: &mut Client<'_, W>,
        body: &mut impl RequestBody,
    ) -> Result<(), PrefixError> {
        let mut body_filters = self.request_body_before(position + 1, context);
        let (upload, is_untouched) = (context.upload, body.is_untouched());
        let feeding = body.feed(&mut body_filters, &upload.progress);
        let reading = until_released(&*self.filters[position], feeding);
        read_ahead(context, client, is_untouched, reading).await?;
        body_filters.check().map_err(PrefixError::Reply)?;
        self.early_body.set(body_filters);
        Ok(())
    }

    /// Collects the filters for the request body, and adjusts `context.framing` to their output.
    #[inline]
    pub(crate) fn request_body(&self, context: &mut RequestContext<'_>) -> BodyFilters {
        if context.framing == Framing::Empty {
            return BodyFilters::default();
        }
        let body_filters = self.request_body_before(self.len(), context);
        context.framing = body_filters.output_framing(context.framing);
        body_filters
    }

    fn request_body_before(&self, end: usize, context: &RequestContext<'_>) -> BodyFilters {
        let (mut body_filters, start) = (self.early_body.take(), self.asked_for_body.replace(end));
        if start == 0
            && let Some(data) = &context.filter_data
            && let Some(prefix) = &data.body_prefix
        {
            body_filters.start_with(prefix.clone());
        }
        for filter in &self.filters[start..end] {
            body_filters.push(filter.request_body(context));
        }
        body_filters
    }

    /// Whether a header edit for `cluster` lacks its Secret, so that the request must not be sent.
    #[inline]
    pub(crate) fn lacks_secret(&self, context: &RequestContext<'_>, cluster: &Cluster) -> bool {
        self.has_header_edits
            && context
                .header_edits(Some(cluster))
                .any(|level| level.secrets().any(|secret| secret.value().is_none()))
    }

    /// The head to send to `cluster`, after [`Stage::on_upstream_request`].
    #[inline]
    pub(crate) fn upstream_head<'c>(
        &self,
        context: &'c RequestContext<'_>,
        cluster: &Cluster,
    ) -> CowHead<'c> {
        let mut head = context.head.fork();
        for filter in &self.filters {
            filter.on_upstream_request(context, cluster, &mut head);
        }
        head
    }

    /// Runs [`Stage::on_response`] in reverse order. Returns the filters for the response body, or
    /// the reply that replaces the response.
    pub(crate) async fn on_response(
        &self,
        context: &RequestContext<'_>,
        response: &mut Response<'_>,
        mut body: Option<&mut dyn EarlyBody>,
        timer: &mut Timer,
        deadline: impl Fn() -> Option<Deadline>,
    ) -> Result<BodyFilters, Box<LocalReply>> {
        let mut body_filters = BodyFilters::default();
        for filter in self.filters.iter().rev().skip(self.responded.get()) {
            self.responded.update(|count| count + 1);
            let status = response.status;
            resolve(filter.on_response(context, response), timer, &deadline).await?;
            let is_held = holds_head(&**filter);
            if is_held && let Some(body) = &mut body {
                body_filters.push(filter.response_body(context, response));
                let feeding = body.feed(&mut body_filters, &context.upload.progress);
                let fed = within(timer, &deadline, pin!(until_released(&**filter, feeding))).await;
                if fed.map_err(timeout_reply)?.is_err() {
                    return Err(LocalReply::error(ReplyReason::UpstreamClosed));
                }
                body_filters.check()?;
                resolve(filter.on_response(context, response), timer, &deadline).await?;
            }
            if !allows_body(status) || !allows_body(response.status) {
                response.status = status;
            }
            if response.has_body && !is_held {
                body_filters.push(filter.response_body(context, response));
            }
        }
        Ok(body_filters)
    }

    /// Passes a local reply through the response hooks, or returns the reply that replaces it.
    /// `status` becomes [`Response::status`].
    pub(crate) async fn on_local_reply(
        &self,
        context: &RequestContext<'_>,
        reply: &mut LocalReply,
        status: StatusCode,
        timer: &mut Timer,
    ) -> Result<(), Box<LocalReply>> {
        if self.is_empty() {
            return Ok(());
        }
        let deadline = Timeout::Route.at(Some(Instant::now() + LOCAL_REPLY_TIMEOUT));
        let mut response = Response {
            status,
            headers: &mut reply.headers,
            endpoint: None,
            has_body: !reply.body.is_empty(),
        };
        let mut body = ReplyBody(Some(std::mem::take(&mut reply.body)));
        let mut body_filters = self
            .on_response(context, &mut response, Some(&mut body), timer, || deadline)
            .await?;
        if !context.is_grpc {
            reply.status = response.status;
        }
        body.move_to(&mut body_filters);
        let filtering = pin!(body_filters.finish());
        let filtered = within(timer, || deadline, filtering).await;
        reply.body = filtered.map_err(timeout_reply)??;
        Ok(())
    }
}

fn allows_body(status: StatusCode) -> bool {
    !status.is_informational() && !matches!(status.as_u16(), 204 | 304)
}

/// Waits until a filter has either continued or replied.
async fn resolve(
    mut decision: Decision<'_>,
    timer: &mut Timer,
    deadline: impl Fn() -> Option<Deadline>,
) -> Result<(), Box<LocalReply>> {
    loop {
        decision = match decision {
            Decision::Continue => return Ok(()),
            Decision::Reply(reply) => return Err(reply),
            Decision::Wait(mut future) => {
                let decided = within(timer, &deadline, future.as_mut()).await;
                decided.map_err(timeout_reply)?
            }
        };
    }
}

fn timeout_reply(cause: Timeout) -> Box<LocalReply> {
    LocalReply::error(match cause {
        Timeout::Drain => ReplyReason::Drained,
        Timeout::Request => ReplyReason::RequestTimeout,
        _ => ReplyReason::FilterTimeout,
    })
}
