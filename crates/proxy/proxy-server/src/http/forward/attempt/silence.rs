//! Stops waiting for the response of an instance whose node has fallen silent.

use http::Method;

use crate::cluster::{Fallback, StreamSlot};
use crate::http::forward::exchange::Exchange;
use crate::http::forward::request::UpstreamRequest;
use crate::http::forward::retry_policy::is_idempotent;
use crate::protocol::http2::{Http2BodyReader, Http2ResponseReader};
use crate::protocol::io::{ResponseError, ResponseReader};
use crate::protocol::message::{Framing, ResponseHead};

/// Reads a response. Once its head has arrived, silence no longer ends it.
pub(super) struct WatchedReader<'a> {
    reader: Http2ResponseReader,
    slot: &'a StreamSlot,
    request: &'a UpstreamRequest<'a>,
    endpoint: usize,
    retries_reset: bool,
}

impl<'a> WatchedReader<'a> {
    pub(super) fn new<'e: 'a, W>(
        reader: Http2ResponseReader,
        slot: &'a StreamSlot,
        exchange: &Exchange<'e, '_, '_, '_, W>,
    ) -> Self {
        let retries = &exchange.retries;
        // A request that is lost on a pooled connection needs no retry condition.
        let is_resent = slot.reused
            && retries.has_retries_left()
            && is_idempotent(&exchange.request.head.method);
        Self {
            reader,
            slot,
            request: exchange.request,
            endpoint: exchange.endpoint,
            retries_reset: is_resent || retries.retries_reset(),
        }
    }
}

fn fallback(request: &UpstreamRequest<'_>, endpoint: usize, retries_reset: bool) -> Fallback {
    let group = request
        .upstream
        .group(request.subset)
        .filter(|_| request.instance_name.is_none());
    if !group.is_some_and(|group| request.upstream.has_other_than(group, &[endpoint])) {
        Fallback::None
    } else if retries_reset && request.context.upload.is_replayable.get() {
        Fallback::Retry
    } else {
        Fallback::Caller
    }
}

impl ResponseReader for WatchedReader<'_> {
    type Body<'a>
        = Http2BodyReader
    where
        Self: 'a;

    async fn read_head(
        &mut self,
        method: &Method,
        head: &mut ResponseHead,
    ) -> Result<Framing, ResponseError> {
        if self.request.upstream.cluster.service.is_none() {
            return self.reader.read_head(method, head).await;
        }
        let fallback = || fallback(self.request, self.endpoint, self.retries_reset);
        tokio::select! {
            biased;
            read = self.reader.read_head(method, head) => read,
            () = self.slot.abandoned(fallback) => Err(ResponseError::ConnectionClosed),
        }
    }

    fn body(&mut self, framing: Framing) -> Http2BodyReader {
        self.reader.body(framing)
    }

    fn tunnel(&mut self) -> Http2BodyReader {
        self.reader.tunnel()
    }
}
