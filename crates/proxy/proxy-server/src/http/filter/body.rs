//! Passes a body through its filters.
//!
//! [`FilteredBody`] is a body source like any other, so the code that uploads and relays bodies
//! does not know about filters. It reads the next chunk only when the previous one has been
//! consumed, which preserves back-pressure. Without filters it delegates every call and copies
//! nothing.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, Bytes};
use http_head::HeaderList;
use proxy_filters::BodyChunk;

use super::stage::BodyStage;
use crate::http::reply::LocalReply;
use crate::net::timer::Progress;
use crate::protocol::grpc;
use crate::protocol::io::{BodySource, RequestBody};
use crate::protocol::message::{BodyError, Framing, Step};

/// The filters of one body, in the order in which they see it. Empty, it does not allocate.
#[derive(Default)]
pub(crate) struct BodyFilters(Option<Box<FilterState>>);

/// The filters, and the chunk that is passing through them.
#[derive(Default)]
struct FilterState {
    filters: Vec<BodyStage>,
    chunk: BodyChunk,
    /// The filter that gets `chunk` next; `None` when it has passed them all.
    next: Option<usize>,
    /// Bytes taken from the source.
    bytes_read: u64,
    /// The `grpc-status` in the source's trailers, which a filter may move into the body.
    grpc_status: Option<u16>,
    /// All output so far has been sent, and the reader waits for more input.
    awaits_source: bool,
    is_rejected: bool,
    reply: Option<Box<LocalReply>>,
}

impl BodyFilters {
    /// Whether the body passes unchanged, and none of it has been read in advance.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn push(&mut self, filter: Option<BodyStage>) {
        if let Some(filter) = filter {
            let state = self.0.get_or_insert_default();
            // A chunk that was read in advance has yet to pass through the new filter.
            if state.chunk.is_last || !state.chunk.data.is_empty() {
                state.next.get_or_insert(state.filters.len());
            }
            state.filters.push(filter);
        }
    }

    /// Starts the body with `prefix`, which has already been read from its source.
    pub(super) fn start_with(&mut self, prefix: BodyChunk) {
        let state = self.0.get_or_insert_default();
        state.bytes_read = prefix.data.len() as u64;
        state.chunk = prefix;
        state.restart();
    }

    /// The framing of the filtered body. Its length is unknown if any filter may change it.
    pub(crate) fn output_framing(&self, input: Framing) -> Framing {
        match &self.0 {
            Some(state) if !state.filters.iter().all(|it| it.preserves_length()) => {
                Framing::Chunked
            }
            _ => input,
        }
    }

    /// Reads from `source` until the filters have output, and keeps that.
    pub(super) async fn read_until_output(
        &mut self,
        source: &mut impl BodySource,
        progress: &Progress,
    ) -> Result<(), BodyError> {
        let state = self.0.get_or_insert_default();
        while matches!(state.step(source)?, Step::Pending) {
            match state.next {
                Some(_) => poll_fn(|cx| state.poll_filters(cx)).await?,
                None => source.fill().await?,
            }
            progress.mark();
        }
        Ok(())
    }

    /// Waits until the current chunk has passed all filters.
    pub(super) async fn flush(&mut self) -> Result<(), BodyError> {
        let state = self.0.get_or_insert_default();
        poll_fn(|cx| state.poll_filters(cx)).await
    }

    /// Fails with the reply of the filter that has rejected the body, if one has.
    pub(super) fn check(&mut self) -> Result<(), Box<LocalReply>> {
        let reply = self.0.as_mut().and_then(|state| state.reply.take());
        reply.map_or(Ok(()), Err)
    }

    /// The output for a body that was complete in [`Self::start_with`].
    pub(super) async fn finish(mut self) -> Result<Bytes, Box<LocalReply>> {
        if self.flush().await.is_err() {
            self.check()?;
        }
        Ok(self.0.map(|state| state.chunk.data).unwrap_or_default())
    }
}

impl FilterState {
    /// Queues the current chunk for the first filter.
    fn restart(&mut self) {
        self.next = (!self.filters.is_empty()).then_some(0);
    }

    /// Runs the filters that have not seen the current chunk.
    fn poll_filters(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        while let Some(index) = self.next {
            if self.is_rejected {
                return Poll::Ready(Err(BodyError::Rejected));
            }
            match ready!(self.filters[index].poll_chunk(cx, &mut self.chunk)) {
                Ok(()) => self.next = Some(index + 1).filter(|next| *next < self.filters.len()),
                Err(reply) => (self.is_rejected, self.reply) = (true, Some(reply)),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn step(&mut self, source: &mut impl BodySource) -> Result<Step, BodyError> {
        loop {
            // A no-op waker is enough: a caller that wants to wait calls `fill`, which polls again.
            let polled = self.poll_filters(&mut Context::from_waker(Waker::noop()))?;
            if polled.is_pending() {
                return Ok(Step::Pending);
            }
            if !self.chunk.data.is_empty() {
                return Ok(Step::Data(self.chunk.data.len()));
            }
            if self.chunk.is_last {
                return Ok(Step::End);
            }
            match source.step()? {
                Step::Pending => return Ok(Step::Pending),
                Step::Data(count) => {
                    self.bytes_read += count as u64;
                    self.chunk.data = source.take(count);
                    self.chunk.is_last = source.is_finished();
                }
                Step::End => self.chunk.is_last = true,
            }
            if self.chunk.is_last {
                self.chunk.trailers = source.take_trailers();
                self.grpc_status = self.chunk.trailers.as_ref().and_then(grpc::status);
            }
            self.awaits_source = false;
            self.restart();
        }
    }
}

/// The output of a body's filters.
pub(crate) struct FilteredBody<'a, S> {
    source: &'a mut S,
    state: Option<Box<FilterState>>,
}

impl<'a, S> FilteredBody<'a, S> {
    pub(crate) fn new(source: &'a mut S, filters: BodyFilters) -> Self {
        Self {
            source,
            state: filters.0,
        }
    }

    /// The size of the filters' input so far; `None` if there are no filters.
    pub(crate) fn bytes_read(&self) -> Option<u64> {
        self.state.as_ref().map(|state| state.bytes_read)
    }

    /// The `grpc-status` in the trailers that the filters have received.
    pub(crate) fn grpc_status(&self) -> Option<u16> {
        self.state.as_ref()?.grpc_status
    }

    /// Ends a gRPC-Web body early, and returns its last data, which contains `trailers`. `None` if
    /// earlier data is still in flight, or the filters cannot end the body here.
    pub(crate) fn end_with(&mut self, trailers: HeaderList) -> Option<Bytes> {
        let mut state = self.state.take().filter(|state| state.awaits_source)?;
        (state.chunk.is_last, state.chunk.trailers) = (true, Some(trailers));
        state.restart();
        let polled = state.poll_filters(&mut Context::from_waker(Waker::noop()));
        let is_encoded = matches!(polled, Poll::Ready(Ok(()))) && state.chunk.trailers.is_none();
        is_encoded.then_some(state.chunk.data)
    }

    /// The reply of the filter that caused a [`BodyError::Rejected`].
    pub(crate) fn take_reply(&mut self) -> Option<Box<LocalReply>> {
        self.state.as_mut()?.reply.take()
    }
}

impl<S: BodySource> BodySource for FilteredBody<'_, S> {
    #[inline]
    fn step(&mut self) -> Result<Step, BodyError> {
        match &mut self.state {
            None => self.source.step(),
            Some(state) => state.step(self.source),
        }
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        match &mut self.state {
            Some(state) if state.next.is_some() => poll_fn(|cx| state.poll_filters(cx)).await,
            state => {
                if let Some(state) = state {
                    state.awaits_source = true;
                }
                self.source.fill().await
            }
        }
    }

    fn data(&self, count: usize) -> &[u8] {
        match &self.state {
            None => self.source.data(count),
            Some(state) => &state.chunk.data[..count],
        }
    }

    fn consume(&mut self, count: usize) {
        match &mut self.state {
            None => self.source.consume(count),
            Some(state) => state.chunk.data.advance(count),
        }
    }

    fn take(&mut self, count: usize) -> Bytes {
        match &mut self.state {
            None => self.source.take(count),
            Some(state) => state.chunk.data.split_to(count),
        }
    }

    fn is_finished(&self) -> bool {
        let Some(state) = &self.state else {
            return self.source.is_finished();
        };
        let chunk = &state.chunk;
        state.next.is_none() && chunk.is_last && chunk.data.is_empty() && chunk.trailers.is_none()
    }

    fn take_trailers(&mut self) -> Option<HeaderList> {
        match &mut self.state {
            None => self.source.take_trailers(),
            Some(state) => state.chunk.trailers.take(),
        }
    }
}

impl<S: RequestBody> RequestBody for FilteredBody<'_, S> {
    fn is_untouched(&self) -> bool {
        self.source.is_untouched() && self.bytes_read().is_none_or(|count| count == 0)
    }

    /// Tunnel data is not a body, so it bypasses the filters.
    fn upgrade(&mut self) {
        self.state = None;
        self.source.upgrade();
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.source.poll_disconnect(cx)
    }
}
