//! Copies a request body from the client to the upstream, with back-pressure.
//!
//! The start of the body is buffered, so that a retry, a hedged attempt or a mirror can send it
//! again.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use http::HeaderMap;
use tokio::time::Instant;

use super::replay::BufferedBody;
use crate::http::filter::body::FilteredBody;
use crate::http::reply::{LocalReply, ReplyReason};
use crate::http::request::upload_state::{UploadState, WaitingFor};
use crate::protocol::io::{BodySink, BodySource as _, RequestBody};
use crate::protocol::message::{BodyError, Step};

/// A longer body is not buffered, and can be sent only once.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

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
    buffer: Option<Vec<u8>>,
    trailers: Option<HeaderMap>,
    state: &'a UploadState,
    subscriber: Option<Rc<Cell<Option<BufferedBody>>>>,
}

impl<'a, B: RequestBody> Upload<'a, B> {
    pub(crate) fn new(body: FilteredBody<'a, B>, state: &'a UploadState) -> Self {
        Self {
            body,
            buffer: Some(Vec::new()),
            trailers: None,
            state,
            subscriber: None,
        }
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
        self.subscriber.get_or_insert_default().clone()
    }

    /// Reads the body into the buffer without sending it. Returns `None` if it does not fit.
    pub(super) async fn buffer_all(&mut self) -> Result<Option<BufferedBody>, UploadError> {
        loop {
            match self.body.step() {
                Ok(Step::Data(count)) => {
                    if !self.buffer_data(count) {
                        return Ok(None);
                    }
                    self.count_received(count);
                }
                Ok(Step::Pending) => self.wait_for_client().await?,
                Ok(Step::End) => break,
                Err(error) => return Err(self.upload_error(error)),
            }
        }
        self.complete();
        Ok(self.buffered())
    }

    /// Sends the body from its first byte, after any head that is queued in `upstream`. Then
    /// watches the client, so this returns only with an error.
    pub(super) async fn run(&mut self, upstream: &mut impl BodySink) -> UploadError {
        if let Err(error) = self.send(upstream).await {
            return error;
        }
        self.state.is_delivered.set(true);
        poll_fn(|cx| self.body.poll_disconnect(cx)).await;
        UploadError::Disconnected
    }

    async fn send(&mut self, upstream: &mut impl BodySink) -> Result<(), UploadError> {
        let failed = |_: io::Error| UploadError::Upstream;
        self.state.waiting_for.set(WaitingFor::Upstream);
        if let Some(buffer) = &self.buffer
            && !buffer.is_empty()
        {
            let last = self.body.is_finished() && self.trailers.is_none();
            upstream.send(buffer, last).await.map_err(failed)?;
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
        if !self.buffer_data(count) {
            self.buffer = None;
            self.state.is_replayable.set(false);
            return upstream.forward(&mut self.body, count).await;
        }
        let last = self.body.is_finished();
        if last {
            // The route's timeout starts now, however long the upstream takes to read this.
            self.complete();
        }
        let buffer = self.buffer.as_deref().unwrap_or_default();
        upstream.send(&buffer[buffer.len() - count..], last).await
    }

    /// Moves the next `count` bytes to the buffer. Returns false if they do not fit.
    fn buffer_data(&mut self, count: usize) -> bool {
        let buffer = self.buffer.as_mut();
        let Some(buffer) = buffer.filter(|buffer| buffer.len() + count <= BUFFER_BYTES_MAX) else {
            return false;
        };
        buffer.extend_from_slice(self.body.data(count));
        self.body.consume(count);
        true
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
    fn complete(&mut self) {
        if let Some(trailers) = self.body.take_trailers() {
            self.trailers = Some(trailers);
        }
        if !self.state.is_complete() {
            self.state.completed.set(Some(Instant::now()));
            if let Some(subscriber) = &self.subscriber {
                subscriber.set(self.buffered());
            }
        }
    }

    fn buffered(&self) -> Option<BufferedBody> {
        Some(BufferedBody {
            data: Bytes::copy_from_slice(self.buffer.as_ref()?),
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
