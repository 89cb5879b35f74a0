//! Copies a request body from the client to the upstream, with back-pressure.
//!
//! The start of the body is buffered, so that a retry, a hedged attempt or a mirror can send it
//! again. With request buffering, all of it is read before the first attempt.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;

use http_head::HeaderList;
use proxy_config::compiled::{Cluster, UpstreamHttp};
use tokio::time::Instant;

use super::outcome::Outcome;
use super::replay::BufferedBody;
use super::request_buffer::{Overflow, RequestBuffer};
use super::retry_policy::is_idempotent;
use crate::http::filter::body::{BodyFilters, FilteredBody};
use crate::http::filter::body_prefix::read_ahead;
use crate::http::reply::{LocalReply, ReplyReason};
use crate::http::request::client::Client;
use crate::http::request::context::RequestContext;
use crate::http::request::upload_state::{UploadState, WaitingFor};
use crate::protocol::io::{BodySink, BodySource as _, RequestBody, ResponseWriter};
use crate::protocol::message::{BodyError, Framing, Step};
use crate::stats::buffer_memory::BufferKind;

/// The default of `buffering.retry` for retries, hedging and mirrors.
const DEFAULT_RETRY_BYTES: usize = 64 * 1024;
/// Its default for a request that was refused, or met a closed connection.
const DEFAULT_RESEND_BYTES: usize = 1024 * 1024;
/// The buffer is sent in pieces, because TLS encrypts each write into a copy.
const PIECE_BYTES: usize = 64 * 1024;

/// Why an upload stopped.
#[derive(Debug)]
pub(super) enum UploadError {
    /// The upstream accepts no more data. It may still have responded.
    Upstream,
    /// The client disconnected.
    Disconnected,
    /// The body is invalid, or a filter rejected it.
    Rejected(Box<LocalReply>),
}

/// The upload of one request body, over all attempts.
pub(crate) struct Upload<'a, B> {
    pub(super) body: FilteredBody<'a, B>,
    /// Everything read so far; `None` once that exceeds the limit.
    buffer: Option<RequestBuffer<'a>>,
    retry_bytes_max: usize,
    resend_bytes_max: usize,
    trailers: Option<HeaderList>,
    state: &'a UploadState,
    subscriber: Option<Rc<Cell<Option<BufferedBody>>>>,
}

/// Whether [`Upload::buffer_request`] applies to a request that is not an upgrade.
#[inline]
pub(crate) fn is_buffered(context: &RequestContext<'_>, cluster: &Cluster) -> bool {
    let bytes_max = context.route.limits.buffering.request;
    // gRPC streams need HTTP/2, so a content type cannot bypass the buffer of an HTTP/1.1 cluster.
    bytes_max > 0
        && may_fit(context.framing, bytes_max)
        && (!context.is_grpc || cluster.grpc_http == UpstreamHttp::H1)
}

/// Whether there is a body, and it is not known to exceed `bytes_max`.
fn may_fit(framing: Framing, bytes_max: usize) -> bool {
    match framing {
        Framing::Empty => false,
        Framing::Length(length) => length <= bytes_max as u64,
        Framing::Chunked | Framing::UntilClose => true,
    }
}

impl<'a, B: RequestBody> Upload<'a, B> {
    #[inline]
    pub(crate) fn new(
        body: FilteredBody<'a, B>,
        context: &RequestContext<'a>,
        cluster: &Cluster,
    ) -> Self {
        let configured = context.route.limits.buffering.retry;
        // HTTP/1.1 cannot refuse a request, so only an idempotent one is resent after its first bytes.
        let may_resend = cluster.http_for(context.is_grpc) != UpstreamHttp::H1
            || is_idempotent(&context.head.method);
        let built_in = match may_resend && may_fit(context.framing, DEFAULT_RESEND_BYTES) {
            true => DEFAULT_RESEND_BYTES,
            false => DEFAULT_RETRY_BYTES,
        };
        Self {
            body,
            buffer: Some(RequestBuffer::new(context)),
            retry_bytes_max: configured.unwrap_or(DEFAULT_RETRY_BYTES),
            resend_bytes_max: configured.unwrap_or(built_in),
            trailers: None,
            state: context.upload,
            subscriber: None,
        }
    }

    /// The upload of a `body` that has already passed through the filters. `source` is empty.
    pub(super) fn replay(
        source: &'a mut B,
        body: BufferedBody,
        context: &RequestContext<'a>,
    ) -> Self {
        let mut buffer = RequestBuffer::new(context);
        buffer.shared = Some(body.data);
        let mut upload = Self {
            body: FilteredBody::new(source, BodyFilters::default()),
            buffer: Some(buffer),
            retry_bytes_max: 0,
            resend_bytes_max: 0,
            trailers: body.trailers,
            state: context.upload,
            subscriber: None,
        };
        upload.complete();
        upload
    }

    /// Request buffering: reads the body before the first attempt, and frames it by its length. A body
    /// that turns out to be too large streams from there on, unless its length is required.
    pub(crate) async fn buffer_request<W: ResponseWriter>(
        &mut self,
        context: &mut RequestContext<'_>,
        client: &mut Client<'_, W>,
    ) -> Result<(), Outcome> {
        let buffering = context.route.limits.buffering;
        let (bytes_max, is_untouched) = (buffering.request, self.is_untouched());
        let is_optional = buffering.require_length && matches!(context.framing, Framing::Length(_));
        if is_optional && let Some(buffer) = &mut self.buffer {
            buffer.make_optional();
        }
        let reading = async { Ok(self.read_all(BufferKind::Request, bytes_max).await) };
        match read_ahead(context, client, is_untouched, reading).await? {
            // HTTP/1.1 has trailers only after chunks.
            Ok(None) if self.trailers.as_ref().is_none_or(HeaderList::is_empty) => {
                context.framing = Framing::Length(self.state.received.get())
            }
            Ok(None) if buffering.require_length => {
                self.trailers = None;
                context.framing = Framing::Length(self.state.received.get());
            }
            Ok(Some(_)) if is_optional => {}
            Ok(Some(Overflow::TooLarge)) if buffering.require_length => {
                return Err(ReplyReason::LengthRequired.into());
            }
            Ok(None | Some(Overflow::TooLarge)) => {}
            Ok(Some(Overflow::NoMemory)) => return Err(ReplyReason::BufferOverflow.into()),
            Err(UploadError::Rejected(reply)) => return Err(Outcome::Reply(reply)),
            Err(_) => return Err(Outcome::Disconnected),
        }
        Ok(())
    }

    /// The bytes of body or tunnel data that the client has sent, before any filter.
    pub(crate) fn bytes_received(&self) -> u64 {
        let unfiltered = self.state.received.get();
        self.body.bytes_read().unwrap_or(unfiltered)
    }

    /// Whether no byte has arrived yet, so that the client may be waiting for 100 Continue.
    pub(super) fn is_untouched(&self) -> bool {
        self.body.is_untouched() && self.state.received.get() == 0
    }

    /// A cell that receives a copy of the body when it is complete, if it fits the buffer.
    pub(super) fn subscribe(&mut self) -> Rc<Cell<Option<BufferedBody>>> {
        let body = self.buffered();
        self.subscriber.insert(Rc::new(Cell::new(body))).clone()
    }

    /// Reads the body into the buffer without sending it. Returns `None` if it does not fit.
    pub(super) async fn buffer_all(&mut self) -> Result<Option<BufferedBody>, UploadError> {
        self.read_all(BufferKind::Retry, self.retry_bytes_max)
            .await?;
        Ok(self.buffered())
    }

    /// Reads until the body ends or the buffer overflows.
    async fn read_all(
        &mut self,
        kind: BufferKind,
        bytes_max: usize,
    ) -> Result<Option<Overflow>, UploadError> {
        loop {
            match self.body.step() {
                Ok(Step::Data(count)) => {
                    if let Err(overflow) = self.buffer_data(count, kind, bytes_max) {
                        return Ok(Some(overflow));
                    }
                    self.count_received(count);
                }
                Ok(Step::Pending) => self.wait_for_client().await?,
                Ok(Step::End) => break,
                Err(error) => return Err(self.upload_error(error)),
            }
        }
        self.complete();
        Ok(None)
    }

    /// Sends the body from its first byte, after any head that is queued in `upstream`. Then
    /// watches the client, so this returns only with an error.
    pub(super) async fn run(&mut self, upstream: &mut impl BodySink) -> UploadError {
        if let Err(error) = self.send(upstream).await {
            return error;
        }
        let watching = poll_fn(|cx| {
            self.state
                .is_delivered
                .set(upstream.poll_finished(cx)?.is_ready());
            self.release_unneeded_buffer();
            self.body.poll_disconnect(cx).map(io::Result::Ok)
        });
        if watching.await.is_err() {
            return UploadError::Upstream;
        }
        // A complete request is delivered even if its client has left.
        self.state.is_delivered.set(upstream.flush().await.is_ok());
        UploadError::Disconnected
    }

    async fn send(&mut self, upstream: &mut impl BodySink) -> Result<(), UploadError> {
        let failed = |_: io::Error| UploadError::Upstream;
        self.state.waiting_for.set(WaitingFor::Upstream);
        let buffered = self.buffer.as_ref().map(RequestBuffer::data);
        let mut pieces = buffered.unwrap_or_default().chunks(PIECE_BYTES);
        while let Some(piece) = pieces.next() {
            let last = pieces.len() == 0 && self.body.is_finished() && self.trailers.is_none();
            upstream.send(piece, last).await.map_err(failed)?;
            self.state.progress.mark();
        }
        loop {
            match self.body.step() {
                Ok(Step::Data(count)) => {
                    self.state.waiting_for.set(WaitingFor::Upstream);
                    self.count_received(count);
                    self.send_data(upstream, count).await.map_err(failed)?;
                    self.state.progress.mark();
                }
                Ok(Step::Pending) => {
                    upstream.flush().await.map_err(failed)?;
                    self.wait_for_client().await?;
                }
                Ok(Step::End) => break,
                Err(error) => return Err(self.upload_error(error)),
            }
        }
        self.complete();
        self.state.waiting_for.set(WaitingFor::Upstream);
        upstream.finish(self.trailers.clone()).await.map_err(failed)
    }

    /// Sends the next `count` bytes. They move to the buffer before the first `await`, so that a
    /// retry finds them exactly once if this future is dropped.
    async fn send_data(&mut self, upstream: &mut impl BodySink, count: usize) -> io::Result<()> {
        self.release_unneeded_buffer();
        let kept = self.buffer_data(count, BufferKind::Retry, self.resend_bytes_max);
        if kept.is_err() || self.state.received.get() > self.retry_bytes_max as u64 {
            self.state.is_replayable.set(false);
        }
        if kept.is_err() {
            self.buffer = None;
            self.state.is_resendable.set(false);
            return upstream.forward(&mut self.body, count).await;
        }
        let last = self.body.is_finished();
        if last {
            // The route's timeout starts now, however long the upstream takes to read this.
            self.complete();
        }
        let buffer = self.buffer.as_ref().map_or(&[][..], RequestBuffer::data);
        upstream.send(&buffer[buffer.len() - count..], last).await
    }

    /// Moves the next `count` bytes to the buffer.
    fn buffer_data(
        &mut self,
        count: usize,
        kind: BufferKind,
        bytes_max: usize,
    ) -> Result<(), Overflow> {
        let buffer = self.buffer.as_mut().ok_or(Overflow::TooLarge)?;
        buffer.push(self.body.data(count), kind, bytes_max)?;
        self.body.consume(count);
        Ok(())
    }

    /// Frees the buffer once neither a retry nor a mirror needs it. A response can take hours.
    pub(super) fn release_unneeded_buffer(&mut self) {
        if self.state.is_last_attempt.get() && self.subscriber.is_none() {
            self.buffer = None;
        }
    }

    async fn wait_for_client(&mut self) -> Result<(), UploadError> {
        self.state.waiting_for.set(WaitingFor::Client);
        let filled = self.body.fill().await;
        filled.map_err(|error| self.upload_error(error))?;
        self.state.progress.mark();
        Ok(())
    }

    fn count_received(&self, count: usize) {
        self.state.received.update(|total| total + count as u64);
    }

    /// Records that the whole body has been read.
    #[inline(always)]
    fn complete(&mut self) {
        if let Some(trailers) = self.body.take_trailers() {
            self.trailers = Some(trailers);
        }
        if !self.state.is_complete() {
            self.state.completed.set(Some(Instant::now()));
        }
        if let Some(subscriber) = self.subscriber.take() {
            subscriber.set(self.buffered());
        }
    }

    fn buffered(&mut self) -> Option<BufferedBody> {
        if !self.state.is_complete() || !self.state.is_replayable.get() {
            return None;
        }
        Some(BufferedBody {
            data: self.buffer.as_mut()?.share(),
            trailers: self.trailers.clone(),
        })
    }

    fn upload_error(&mut self, error: BodyError) -> UploadError {
        let reply = match error {
            BodyError::Malformed(why) => Some(LocalReply::error(ReplyReason::InvalidBody(why))),
            BodyError::Rejected => self.body.take_reply(),
            BodyError::Truncated | BodyError::Reset => None,
        };
        reply.map_or(UploadError::Disconnected, UploadError::Rejected)
    }
}
