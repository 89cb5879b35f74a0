//! Local replies: responses that Skein generates instead of relaying an upstream's.
//!
//! Errors, redirects, direct responses and replies from filters are all a [`LocalReply`]. Each
//! downstream protocol has one writer for it, in its `local_reply` module.

mod reason;

use std::borrow::Cow;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use http_head::{HeaderList, Token};
use proxy_config::compiled::DirectResponse;

use crate::protocol::fields::FieldSink as _;
use crate::protocol::grpc;
use crate::protocol::message::RequestHead;
use crate::stats::flags::ResponseFlag;
use crate::stats::rejection::RejectReason;

pub(crate) use reason::{OutboundError, ReplyReason};

/// Distinguishes an error status that a route is configured to send from an upstream's (RFC 9209).
const DIRECT_RESPONSE_STATUS: &[u8] =
    b"skein; error=proxy_internal_response; details=\"direct response\"";

/// A complete response that Skein generates.
#[derive(Debug)]
pub(crate) struct LocalReply {
    pub(crate) status: StatusCode,
    /// The pipeline adds `x-request-id` and `date`, and the writer sets the framing.
    pub(crate) headers: HeaderList,
    pub(crate) body: Bytes,
    /// The flag for the access log and metrics, if the reply reports a failure.
    pub(crate) flag: Option<ResponseFlag>,
    /// The `details` of the access log. They are not sent to the client.
    pub(crate) details: Cow<'static, str>,
    /// Set if the request itself is unacceptable. Such a reply is counted as a rejection, and
    /// closes an HTTP/1 connection.
    pub(crate) rejection: Option<RejectReason>,
}

impl LocalReply {
    /// The `details` of a maintenance page.
    pub(crate) const MAINTENANCE: &str = "the route's maintenance page exists";

    /// A reply without headers or body. It is boxed to keep results and futures small.
    pub(crate) fn new(status: StatusCode) -> Box<Self> {
        Box::new(Self {
            status,
            headers: HeaderList::new(),
            body: Bytes::new(),
            flag: None,
            details: Cow::Borrowed(""),
            rejection: None,
        })
    }

    /// The reply that reports an error, in its body and in `Proxy-Status` (RFC 9209).
    pub(crate) fn error(reason: ReplyReason) -> Box<Self> {
        let description = reason.describe();
        let (error_type, details) = (description.error_type, description.details);
        let mut reply = Self::new(description.status);
        reply.body = format!("{details}\n").into();
        reply.flag = Some(description.flag);
        reply.details = details.into();
        reply.rejection = reason.rejection();

        let proxy_status = format!("skein; error={error_type}; details=\"{details}\"");
        reply
            .headers
            .add("content-type", b"text/plain; charset=utf-8");
        reply.set_framing();
        let headers = &mut reply.headers;
        headers.add("proxy-status", proxy_status.as_bytes());
        if description.status == StatusCode::METHOD_NOT_ALLOWED {
            headers.add("allow", b"GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS");
        }
        reply
    }

    /// The reply of a route with a `redirect` action.
    pub(crate) fn redirect(status: u16, location: &str) -> Box<Self> {
        let mut reply = Self::new(StatusCode::from_u16(status).unwrap_or_default());
        reply.headers.add("location", location.as_bytes());
        reply.set_framing();
        reply
    }

    /// The reply of a route with a `respond` action.
    pub(crate) fn direct(respond: &DirectResponse) -> Box<Self> {
        let mut reply = Self::new(StatusCode::from_u16(respond.status).unwrap_or_default());
        reply.body = Bytes::copy_from_slice(&respond.body);
        for (name, value) in &respond.headers {
            reply.headers.add(&**name, value.as_bytes());
        }
        reply.set_framing();
        if respond.status >= 400 {
            reply.headers.add("proxy-status", DIRECT_RESPONSE_STATUS);
        }
        reply
    }

    /// The response to an HTTP-01 challenge (RFC 8555, 8.3).
    pub(crate) fn challenge(key_authorization: Bytes) -> Box<Self> {
        let mut reply = Self::new(StatusCode::OK);
        reply.body = key_authorization;
        reply.details = "ACME challenge".into();
        reply
            .headers
            .add("content-type", b"application/octet-stream");
        reply.headers.add("cache-control", b"no-store");
        reply.set_framing();
        reply
    }

    /// Adds the headers that every local reply has.
    pub(crate) fn add_standard_headers(&mut self, request_id: &str, date: &str) {
        self.headers.add("x-request-id", request_id.as_bytes());
        self.headers.add("date", date.as_bytes());
    }

    /// Turns the reply into a trailers-only response to the gRPC call `request`, unless it already
    /// has a `grpc-status`. Returns that status.
    pub(crate) fn convert_to_grpc(&mut self, request: &RequestHead) -> u16 {
        if let Some(code) = grpc::status(&self.headers) {
            return code;
        }
        let is_timeout = self.flag == Some(ResponseFlag::UpstreamTimeout);
        let code = match is_timeout && grpc::timeout(&request.headers).is_some() {
            true => grpc::DEADLINE_EXCEEDED,
            false => grpc::code_for_status(self.status),
        };
        let body = std::mem::take(&mut self.body);
        // An error's body ends with a line break, which is not part of the message.
        let message = match self.flag {
            Some(_) => body.trim_ascii_end(),
            None => &body,
        };
        grpc::make_trailers_only(&mut self.headers, code, message);
        self.status = StatusCode::OK;
        code
    }

    /// Replaces any framing fields with the length of the body. The writers call this last, because
    /// filters may have changed both.
    pub(crate) fn set_framing(&mut self) {
        self.headers.remove(Token::Connection);
        self.headers.remove(Token::TransferEncoding);
        // These statuses have no body, and a 204 not even a length (RFC 9110, 8.6).
        if matches!(self.status.as_u16(), 204 | 304) {
            self.headers.remove(Token::ContentLength);
            self.body.clear();
        } else {
            let length = HeaderValue::from(self.body.len());
            self.headers.insert(Token::ContentLength, length);
        }
    }
}
