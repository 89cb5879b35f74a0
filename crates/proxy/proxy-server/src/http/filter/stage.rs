//! The steps of a filter chain.

use std::task::{Context, Poll};

use proxy_config::compiled::Cluster;
use proxy_filters::{BodyFilter, Response};

use crate::http::reply::LocalReply;
use crate::http::request::context::RequestContext;
use crate::http::request::head::CowHead;

/// What a stage decides about a request or a response.
pub(crate) type Decision<'a> = proxy_filters::Decision<'a, LocalReply>;

/// What a stage passes a body through.
pub(crate) type BodyStage = Box<dyn BodyFilter<LocalReply>>;

/// One step in the chain of a request: an entry of `filters`, or a route field that acts like one.
///
/// The hooks are those of [`proxy_filters::Filter`], which documents them, but they see the whole
/// context. Every hook is optional.
pub(crate) trait Stage {
    fn on_request<'a>(&'a self, _context: &'a mut RequestContext<'_>) -> Decision<'a> {
        Decision::Continue
    }

    fn request_body(&self, _context: &RequestContext<'_>) -> Option<BodyStage> {
        None
    }

    fn poll_release(&self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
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

    fn on_response<'a>(
        &'a self,
        _context: &'a RequestContext<'_>,
        _response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        Decision::Continue
    }

    fn response_body(
        &self,
        _context: &RequestContext<'_>,
        _response: &mut Response<'_>,
    ) -> Option<BodyStage> {
        None
    }
}
