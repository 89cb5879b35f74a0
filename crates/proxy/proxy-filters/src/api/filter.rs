//! The traits that filters implement.

use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::StatusCode;
use http_head::HeaderList;

use super::body::BodyFilter;
use super::reply::Reply;
use super::request::Request;

/// A future that stays on its worker thread.
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// A filter on one worker thread. Every hook is optional.
///
/// Request hooks run in the order of the chain, and response hooks in reverse.
pub trait Filter {
    /// A filter that keeps state between the hooks of a request returns a new instance here, which
    /// then gets all hooks of that request. It is dropped when the response has been sent.
    fn for_request(&self) -> Option<Rc<dyn Filter>> {
        None
    }

    /// How many bytes of the request body must have arrived, unless it is shorter, before
    /// [`Filter::on_request`] runs. See [`Request::body_prefix`].
    fn body_prefix_bytes(&self) -> usize {
        0
    }

    /// Runs once after routing, for every route action, and before a cluster is chosen. Edits apply
    /// to all attempts and mirrors.
    fn on_request<'a>(&'a self, _request: &'a mut dyn Request) -> Decision<'a> {
        Decision::Continue
    }

    /// Returns a filter for the request body. Called only if a body is about to be forwarded, or if
    /// a filter holds back the head.
    ///
    /// Each byte passes through it once: retries and mirrors replay its output.
    fn request_body(&self, _request: &dyn Request) -> Option<Box<dyn BodyFilter>> {
        None
    }

    /// Runs on the final response, which is an upstream's or a local reply, before its framing is
    /// chosen. It runs even if an earlier filter replied before this one saw the request.
    ///
    /// A reply replaces the response, and passes through the filters that have not run yet.
    fn on_response<'a>(
        &'a self,
        _request: &'a dyn Request,
        _response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        Decision::Continue
    }

    /// Returns a filter for the response body. Called after [`Filter::on_response`] has continued,
    /// and only if the response has a body.
    fn response_body(
        &self,
        _request: &dyn Request,
        _response: &mut Response<'_>,
    ) -> Option<Box<dyn BodyFilter>> {
        None
    }

    /// Lets a filter hold back a head until it has seen the body. It is polled when
    /// [`Filter::on_request`] or [`Filter::on_response`] has continued. If it is pending, the body
    /// passes through the filters up to this one until it is ready, and then that hook runs again.
    fn poll_release(&self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Decides on a new connection or session of a TCP, TLS passthrough or UDP listener.
    fn on_connection(&self, _client: IpAddr) -> ConnectionDecision {
        ConnectionDecision::Accept
    }
}

/// What a filter decides about a request or a response. Only the proxy uses another type of reply.
pub enum Decision<'a, R = Reply> {
    /// Go on to the next filter.
    Continue,
    /// Stop, and send this reply to the client.
    Reply(Box<R>),
    /// Decide later. The future is dropped if the client disconnects or a deadline passes.
    Wait(LocalFuture<'a, Self>),
}

/// What a filter decides about a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionDecision {
    /// Go on to the next filter.
    Accept,
    /// Close the connection, because of this rule.
    Reject(Arc<str>),
    /// Go on, and log that this rule would have closed the connection.
    WouldReject(Arc<str>),
}

/// The head of a response, as filters see it.
#[derive(Debug)]
pub struct Response<'a> {
    /// For a local reply to a gRPC call, this is the status before it was mapped to `grpc-status`.
    /// A change is ignored there, and also to or from a status without a body (1xx, 204 and 304).
    pub status: StatusCode,
    /// The proxy sets `Content-Length` and `Transfer-Encoding` afterwards.
    pub headers: &'a mut HeaderList,
    /// The endpoint that responded; `None` for a local reply.
    pub endpoint: Option<&'a str>,
    /// Whether a body or trailers may follow.
    pub has_body: bool,
}
