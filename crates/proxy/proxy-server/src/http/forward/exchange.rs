//! One request and its response on an upstream connection or stream.
//!
//! A single task uploads the request body while it waits for the response and relays it, so either
//! direction may finish first. `attempt` decides what the end of an exchange means for the request.

mod uploading;

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;

use futures_util::FutureExt as _;
use futures_util::future::poll_immediate;
use http::{StatusCode, Version};
use http_head::Token;
use proxy_filters::Response;
use tokio::time::Instant;

use self::uploading::Uploading;
use super::connection_auth::has_challenge;
use super::outcome::ExchangeEnd;
use super::relay::{RelayError, relay};
use super::request::UpstreamRequest;
use super::retry_state::RetryState;
use super::reuse::{UpstreamReuse, reuse_after};
use super::silence::SilentWait;
use super::span::TracedAttempt;
use super::upload::UploadError;
use crate::cluster::Contact;
use crate::http::error_page;
use crate::http::error_page::upstream::ReplaceableBody;
use crate::http::filter::body::{BodyFilters, FilteredBody};
use crate::http::filter::hold::EarlyBody;
use crate::http::reply::{LocalReply, ReplyReason};
use crate::http::request::client::Client;
use crate::http::request::deadlines::{Deadlines, Timeout, within};
use crate::http::request::record::{MAX_STREAM_DURATION_EXPIRED, RequestRecord, status_class};
use crate::net::turn;
use crate::protocol::grpc;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::io::{BodySink, BodySource, ResponseError, ResponseReader, ResponseWriter};
use crate::protocol::message::{Framing, HeadError};
use crate::protocol::response::ResponseOptions;
use crate::stats::flags::ResponseFlag;

/// Why a response that has started did not complete.
enum Interruption {
    Relay(RelayError),
    Timeout(Timeout),
    /// A timeout that a gRPC status has reported, so the client has a complete HTTP response.
    ReportedTimeout(Timeout),
    /// The request body is invalid, or a filter rejected either body.
    Rejected(Box<LocalReply>),
}

/// The exchange of one attempt.
pub(super) struct Exchange<'e, 'c, 'r, 'l, W> {
    pub(super) request: &'e UpstreamRequest<'e>,
    pub(super) client: &'e mut Client<'c, W>,
    pub(super) endpoint: usize,
    pub(super) retries: &'e mut RetryState<'r>,
    pub(super) record: &'e mut RequestRecord<'l>,
    pub(super) span: Option<&'e TracedAttempt<'e>>,
    pub(super) started: Instant,
    pub(super) has_received_continue: bool,
    /// It continues a suspended attempt, which has sent the request.
    pub(super) is_resumed: bool,
}

impl<W: ResponseWriter> Exchange<'_, '_, '_, '_, W> {
    /// Drives `upload`, reads the response from `reader`, and relays it unless it is retried.
    pub(super) async fn run<U: Future<Output = UploadError>>(
        &mut self,
        reader: &mut impl ResponseReader,
        upload: Pin<&mut U>,
        contact: &Contact,
    ) -> ExchangeEnd {
        let request = self.request;
        let uploading = &mut Uploading {
            upload: Some(upload),
        };
        let framing = match self.read_final_head(reader, uploading, contact).await {
            Ok(framing) => framing,
            Err(end) => {
                if matches!(end, ExchangeEnd::Upgraded) {
                    self.record_response();
                }
                return end;
            }
        };
        self.record_response();
        let response = &*self.client.response;
        if has_challenge(&response.headers) {
            let endpoint = &request.upstream.endpoints[self.endpoint];
            request.context.connection.session.pin(endpoint);
        }
        if self.retries.discards(response, request.context) {
            return ExchangeEnd::Retry;
        }
        self.retries.release_retry_permit();
        request.context.upload.is_last_attempt.set(true);

        let reuse = self.reuse(framing);
        let status = response.status;
        let grpc_status = request.is_grpc.then(|| grpc::status(&response.headers));
        let source = &mut ReplaceableBody::new(reader.body(framing), framing);
        let page = error_page::find(request.context, status);
        if let Some(page) = page.filter(|it| it.upstream && !request.is_mirror) {
            let endpoint = &request.upstream.endpoints[self.endpoint].label;
            Box::pin(source.replace(page, request.context, self.client.response, endpoint)).await;
        }
        let (framing, mut body_filters) = (source.framing, BodyFilters::default());
        if !request.filters.is_empty() {
            let body = (framing != Framing::Empty).then_some::<&mut dyn EarlyBody>(source);
            let filtering = pin!(self.filter_response(status, body));
            match uploading.alongside(filtering, |_| Poll::Pending).await {
                Ok(Ok(filters)) => body_filters = filters,
                Ok(Err(end)) => return end,
                Err(error) => return upload_failed(error),
            }
        }
        self.add_affinity_cookie();
        request.begin_response(self.client.response, framing);
        self.record_head(status, grpc_status.flatten());
        let _sampled = match request.is_mirror {
            true => None,
            false => (request.context).sample(self.record.status, self.record.grpc_status),
        };

        match self.relay(source, uploading, framing, body_filters).await {
            Ok(()) if request.context.upload.is_complete() => match source.is_abandoned {
                true => ExchangeEnd::Complete(UpstreamReuse::No),
                false => ExchangeEnd::Complete(reuse),
            },
            Ok(()) => {
                // The client is still sending a body that will not be read.
                self.record.connection = ConnectionOption::Close;
                ExchangeEnd::Complete(UpstreamReuse::No)
            }
            Err(interruption) => self.interrupt(interruption),
        }
    }

    /// Whether the connection can be reused after a complete response.
    fn reuse(&self, framing: Framing) -> UpstreamReuse {
        // Without a 100, the upstream may take a body that was sent anyway for the next request.
        let is_body_unexpected = self.request.forwards_expect
            && !self.has_received_continue
            && self.request.head.headers.contains_key(Token::Expect);
        match is_body_unexpected {
            true => UpstreamReuse::No,
            false => reuse_after(self.client.response, framing),
        }
    }

    /// Records the head that is about to be relayed. `status` is the one before any filter.
    fn record_head(&mut self, status: StatusCode, grpc_status: Option<u16>) {
        self.record.upstream_status = status.as_u16();
        self.record.status = self.client.response.status.as_u16();
        self.record.grpc_status = grpc_status;
        let headers = &self.client.response.headers;
        self.record
            .note_response(self.request.context.worker(), headers);
    }

    /// Records that the exchange has ended, and returns the time.
    pub(super) fn finish(&mut self) -> Instant {
        *self.record.ended.insert(turn::now())
    }

    /// Reads heads until the final one, and returns its framing. Interim responses are relayed.
    async fn read_final_head<U: Future<Output = UploadError>>(
        &mut self,
        reader: &mut impl ResponseReader,
        uploading: &mut Uploading<'_, U>,
        contact: &Contact,
    ) -> Result<Framing, ExchangeEnd> {
        let _awaiting = contact.await_response();
        let (request, started) = (self.request, self.started);
        let (deadlines, state) = (&request.context.deadlines, request.context.upload);
        let Client {
            writer,
            timer,
            response,
        } = &mut *self.client;
        loop {
            let read = {
                let mut reading = pin!(reader.read_head(&request.head.method, response));
                let reading = pin!(poll_fn(|cx| {
                    if let Poll::Ready(read) = reading.as_mut().poll(cx) {
                        return Poll::Ready(read.map_err(|error| no_response(error, deadlines)));
                    }
                    let wait = SilentWait {
                        request,
                        retries: self.retries,
                        endpoint: self.endpoint,
                        started,
                    };
                    wait.end(contact)
                        .map_or(Poll::Pending, |end| Poll::Ready(Err(end)))
                }));
                let work = pin!(uploading.alongside(reading, |cx| writer.poll_disconnect(cx)));
                within(timer, || deadlines.response_head(started), work).await
            };
            let framing = read
                .map_err(ExchangeEnd::TimedOut)?
                .map_err(upload_failed)??;
            if let Some(handshake) = &request.upgrade
                && let Some(end) = handshake.check(response, state.is_delivered.get())
            {
                return Err(end);
            }
            if !response.status.is_informational() {
                return Ok(framing);
            }
            state.progress.mark();
            if response.status == StatusCode::SWITCHING_PROTOCOLS {
                let error = HeadError::Malformed("unsolicited upgrade");
                return Err(ExchangeEnd::NoResponse(ResponseError::Malformed(error)));
            }
            let is_continue = response.status == StatusCode::CONTINUE;
            self.has_received_continue |= is_continue;
            // Unless `Expect` is forwarded, a client that waits for 100 Continue has had ours.
            let is_relayed = !is_continue
                || (request.forwards_expect
                    && request.expects_continue
                    && !state.has_sent_continue.replace(true));
            if is_relayed && request.head.version != Version::HTTP_10 {
                let sending = pin!(writer.send_interim(response));
                let sent = within(timer, || deadlines.before_response(), sending).await;
                if !matches!(sent, Ok(Ok(()))) {
                    return Err(ExchangeEnd::Disconnected);
                }
            }
        }
    }

    /// Reports the response to the balancer, outlier detection, the metrics and the span.
    #[inline(always)]
    fn record_response(&self) {
        let absence = &self.request.upstream.shared.absence;
        absence.note_delivery(self.request.instance_name);
        let (request, response) = (self.request, &*self.client.response);
        // The latency of an endpoint excludes the time that a slow client takes to upload.
        let completed = request.context.upload.completed.get();
        let sent = completed.map_or(self.started, |completed| completed.max(self.started));
        let status = response.status.as_u16();
        let effective = match request.is_grpc {
            true => grpc::effective_status(status, &response.headers),
            false => status,
        };
        // A success counts for the endpoint even if its slowness was already counted against it.
        if !(effective >= 500 && self.retries.is_reported_slow()) {
            request
                .upstream
                .record_response(self.endpoint, effective, sent);
        }
        if let Some(class) = status_class(status) {
            request.upstream.counters().responses[class].increment();
        }
        if let Some(span) = self.span {
            span.note_response(response);
        }
    }

    /// Runs the response filters. `status` is the one that the client will see.
    pub(super) async fn filter_response(
        &mut self,
        status: StatusCode,
        body: Option<&mut dyn EarlyBody>,
    ) -> Result<BodyFilters, ExchangeEnd> {
        let (request, context) = (self.request, self.request.context);
        let mut response = Response {
            status,
            headers: &mut self.client.response.headers,
            endpoint: Some(&request.upstream.endpoints[self.endpoint].label),
            has_body: body.is_some(),
        };
        let body_filters = {
            let (timer, deadline) = (&mut *self.client.timer, || {
                context.deadlines.response_body()
            });
            let filters = request.filters;
            let mut filtering =
                pin!(filters.on_response(context, &mut response, body, timer, deadline));
            poll_fn(|cx| {
                if let Poll::Ready(filtered) = filtering.as_mut().poll(cx) {
                    return Poll::Ready(filtered.map_err(ExchangeEnd::Reply));
                }
                let disconnect = self.client.writer.poll_disconnect(cx);
                disconnect.map(|()| Err(ExchangeEnd::Disconnected))
            })
            .await?
        };
        let edited = response.status;
        if edited != status && request.upgrade.is_none() {
            self.client.response.status = edited;
            self.client.response.reason = None;
        }
        Ok(body_filters)
    }

    /// Comes after the filters, so that header edits cannot remove the cookie.
    pub(super) fn add_affinity_cookie(&mut self) {
        let headers = &mut self.client.response.headers;
        if let Some(cookie) = &self.request.affinity.cookie {
            headers.append(Token::SetCookie, cookie.clone());
        }
        if self.request.context.route.sticky.is_some() {
            super::sticky::set_cookie(self.request, self.endpoint, headers);
        }
    }

    /// Chooses the framing, and sends the response, whose body arrives with framing `incoming`.
    async fn relay<U: Future<Output = UploadError>>(
        &mut self,
        source: &mut impl BodySource,
        uploading: &mut Uploading<'_, U>,
        incoming: Framing,
        body_filters: BodyFilters,
    ) -> Result<(), Interruption> {
        let (request, context) = (self.request, self.request.context);
        let framing = match body_filters.output_framing(incoming) {
            Framing::UntilClose | Framing::Chunked => match request.head.version {
                Version::HTTP_10 => Framing::UntilClose,
                _ => Framing::Chunked,
            },
            framing => framing,
        };
        self.record.connection = context.connection_after(framing);
        let client = &mut *self.client;
        let mut sink = {
            let options = ResponseOptions {
                framing,
                connection: self.record.connection,
                clock: &mut context.worker().clock(),
            };
            client
                .writer
                .start_response(request.head, client.response, options)
        };
        let mut body = FilteredBody::new(source, body_filters);
        let relayed = {
            let mut relaying = pin!(relay(&mut body, &mut sink, &context.upload.progress));
            // Most bodies arrive with their head, and so need no wait.
            if let Some(relayed) = poll_immediate(&mut relaying).await {
                Ok(Ok(relayed))
            } else {
                let work = pin!(uploading.alongside(relaying, |_| Poll::Pending));
                // A response buffer may be waiting for the client while the relay is quiet.
                let is_stream = !matches!(incoming, Framing::Length(_))
                    && (context.is_grpc || context.route.limits.buffering.response == 0);
                let deadline = || context.deadlines.relay(is_stream);
                within(client.timer, deadline, work).await
            }
        };
        let interruption = match relayed {
            Ok(Ok(Ok(grpc_status))) => {
                let grpc_status = grpc_status.or_else(|| body.grpc_status());
                self.record.grpc_status = grpc_status.or(self.record.grpc_status);
                return Ok(());
            }
            Ok(Ok(Err(error))) => match (body.take_reply(), context.deadlines.expired_end()) {
                (Some(reply), _) => Interruption::Rejected(reply),
                (_, Some(end)) if error == RelayError::UpstreamReset => {
                    Interruption::Timeout(end.cause)
                }
                _ => Interruption::Relay(error),
            },
            Ok(Err(UploadError::Rejected(reply))) => Interruption::Rejected(reply),
            Ok(Err(_)) => Interruption::Relay(RelayError::Client),
            Err(cause) => Interruption::Timeout(cause),
        };
        // After fewer bytes than were announced, trailers would be an HTTP/2 protocol error.
        if let Interruption::Timeout(cause) = interruption
            && request.is_grpc
            && !matches!(framing, Framing::Length(_))
            && let Some(code) = end_grpc_call(request, cause, &mut body, &mut sink)
        {
            self.record.grpc_status = Some(code);
            return Err(Interruption::ReportedTimeout(cause));
        }
        Err(interruption)
    }

    /// Records why a response that has started did not complete.
    #[cold]
    fn interrupt(&mut self, interruption: Interruption) -> ExchangeEnd {
        let counters = self.request.upstream.counters();
        let (connection, record) = (self.request.context.connection, &mut *self.record);
        match interruption {
            Interruption::Relay(RelayError::Client) => {
                counters.resets_sent.increment();
                record.fail_with_disconnect();
            }
            Interruption::Relay(error) => {
                counters.resets_received.increment();
                let flag = match error {
                    RelayError::UpstreamReset => ResponseFlag::UpstreamReset,
                    _ => ResponseFlag::UpstreamTermination,
                };
                record.fail(flag, "the upstream aborted its response");
            }
            Interruption::ReportedTimeout(cause) => {
                let announced = record.connection;
                let end = self.interrupt(Interruption::Timeout(cause));
                (self.record.is_truncated, self.record.connection) = (false, announced);
                return end;
            }
            Interruption::Timeout(Timeout::Request) => {
                let reply = LocalReply::error(ReplyReason::RequestTimeout);
                return self.interrupt(Interruption::Rejected(reply));
            }
            Interruption::Timeout(cause) => {
                match cause {
                    Timeout::Drain => counters.resets_sent.increment(),
                    _ => counters.timeouts.increment(),
                }
                let (flag, details) = describe_body_timeout(cause);
                record.fail(flag, details);
            }
            Interruption::Rejected(reply) => {
                counters.resets_sent.increment();
                if let Some(reason) = reply.rejection {
                    connection.count_rejection(reason);
                }
                record.fail_with_reply(&reply);
            }
        }
        self.truncate()
    }

    /// Ends a response that has started, in a way that the client recognises as incomplete.
    pub(super) fn truncate(&mut self) -> ExchangeEnd {
        self.record.is_truncated = true;
        self.record.connection = ConnectionOption::Close;
        ExchangeEnd::Truncated
    }
}

/// The end of an exchange whose response head did not arrive.
fn no_response(error: ResponseError, deadlines: &Deadlines<'_>) -> ExchangeEnd {
    match (error, deadlines.expired_end()) {
        (ResponseError::StreamReset, Some(end)) => ExchangeEnd::TimedOut(end.cause),
        _ => ExchangeEnd::NoResponse(error),
    }
}

/// The end of an exchange whose upload failed before a response started.
fn upload_failed(error: UploadError) -> ExchangeEnd {
    match error {
        UploadError::Rejected(reply) => ExchangeEnd::Reply(reply),
        UploadError::Upstream | UploadError::Disconnected => ExchangeEnd::Disconnected,
    }
}

/// The flag and details of a timeout that expired during the response body.
pub(crate) fn describe_body_timeout(cause: Timeout) -> (ResponseFlag, &'static str) {
    let like = |reason: ReplyReason| (reason.flag(), reason.details());
    match cause {
        Timeout::Drain => like(ReplyReason::Drained),
        Timeout::Request => like(ReplyReason::RequestTimeout),
        Timeout::MaxStreamDuration => (ResponseFlag::StreamDuration, MAX_STREAM_DURATION_EXPIRED),
        Timeout::Grpc => (
            ResponseFlag::UpstreamTimeout,
            "the call's grpc-timeout expired during the response",
        ),
        Timeout::Route | Timeout::PerTry => (
            ResponseFlag::UpstreamTimeout,
            "the route's timeout expired during the response",
        ),
        Timeout::Idle => (ResponseFlag::StreamIdleTimeout, "the response stalled"),
    }
}

/// Ends a gRPC call that timed out with trailers, because its client would report a reset as an
/// internal error. Returns the status, or `None` if flow control holds back the preceding data.
fn end_grpc_call<S>(
    request: &UpstreamRequest<'_>,
    cause: Timeout,
    body: &mut FilteredBody<'_, S>,
    sink: &mut impl BodySink,
) -> Option<u16> {
    let (flag, details) = describe_body_timeout(cause);
    let has_deadline = grpc::timeout(&request.head.headers).is_some();
    let code = match flag == ResponseFlag::UpstreamTimeout && has_deadline {
        true => grpc::DEADLINE_EXCEEDED,
        false => grpc::UNAVAILABLE,
    };
    let mut trailers = Some(grpc::error_trailers(code, details));
    let is_grpc_web = request.context.is_grpc && !grpc::is_call(request.context.received);
    if is_grpc_web {
        let frame = body.end_with(trailers.take()?)?;
        sink.send(&frame, false).now_or_never()?.ok()?;
    }
    sink.finish(trailers).now_or_never()?.ok()?;
    Some(code)
}
