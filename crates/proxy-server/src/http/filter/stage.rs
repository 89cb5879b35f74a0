//! The traits that filters implement.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use proxy_config::compiled::Cluster;

use crate::http::reply::LocalReply;
use crate::http::request::context::RequestContext;
use crate::http::request::head::CowHead;

/// An HTTP filter. Every hook is optional.
///
/// An instance serves one request on one worker thread, so it can keep state between its hooks in
/// a `Cell`. Request hooks run in the order of the chain, and response hooks in reverse.
pub(crate) trait Filter {
    /// Runs once after routing, for every route action, and before a cluster is chosen.
    ///
    /// Edits to `context.head` apply to all attempts and mirrors.
    fn on_request<'a>(&'a self, _context: &'a mut RequestContext<'_>) -> Decision<'a> {
        Decision::Continue
    }

    /// Returns a filter for the request body. Called only if a body is about to be forwarded.
    ///
    /// Each byte passes through it once: retries and mirrors replay its output.
    fn request_body(&self, _context: &RequestContext<'_>) -> Option<Box<dyn BodyFilter>> {
        None
    }

    /// Edits the head for one destination: once for the chosen cluster, however many attempts
    /// follow, and once for each mirror.
    fn on_upstream_request(
        &self,
        _context: &RequestContext<'_>,
        _cluster: &Cluster,
        _head: &mut CowHead<'_>,
    ) {
    }

    /// Runs on the final response, which is an upstream's or a local reply, before its framing is
    /// chosen. It runs even if an earlier filter replied before this one saw the request.
    ///
    /// A reply replaces the response, and passes through the filters that have not run yet.
    fn on_response<'a>(
        &'a self,
        _context: &'a RequestContext<'_>,
        _response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        Decision::Continue
    }

    /// Returns a filter for the response body. Called after [`Filter::on_response`] has continued,
    /// and only if the response has a body.
    fn response_body(
        &self,
        _context: &RequestContext<'_>,
        _response: &mut Response<'_>,
    ) -> Option<Box<dyn BodyFilter>> {
        None
    }
}

/// What a filter decides about a request or a response.
pub(crate) enum Decision<'a> {
    /// Go on to the next filter.
    Continue,
    /// Stop, and send this reply to the client.
    Reply(Box<LocalReply>),
    /// Decide later. The future is dropped if the client disconnects or a deadline passes.
    #[cfg_attr(not(test), expect(dead_code, reason = "no built-in filter waits"))]
    Wait(Pin<Box<dyn Future<Output = Self> + 'a>>),
}

/// The head of a response, as filters see it.
#[derive(Debug)]
pub(crate) struct Response<'a> {
    /// For a local reply to a gRPC call, this is the status before it was mapped to `grpc-status`.
    pub(crate) status: StatusCode,
    pub(crate) headers: &'a mut HeaderMap,
    /// The endpoint that responded; `None` for a local reply.
    pub(crate) endpoint: Option<&'a str>,
    pub(crate) has_body: bool,
}

/// Inspects or transforms one body as it streams through.
pub(crate) trait BodyFilter {
    /// Processes the next chunk in place. To buffer data, take it out of the chunk and put it into
    /// a later one. After `Pending`, this is called again with the same chunk.
    ///
    /// An error is sent to the client if no response has started. Otherwise it aborts the response.
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<LocalReply>>>;

    /// Whether the output always has the length of the input, so that `Content-Length` stays valid.
    fn preserves_length(&self) -> bool {
        false
    }
}

/// A piece of a body.
#[derive(Debug, Default)]
pub(crate) struct BodyChunk {
    /// May be empty.
    pub(crate) data: Bytes,
    /// No chunk follows. Every complete body ends with such a chunk.
    pub(crate) is_last: bool,
    /// The trailers, on the last chunk.
    pub(crate) trailers: Option<HeaderMap>,
}
