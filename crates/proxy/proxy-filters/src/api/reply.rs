//! The responses that filters send themselves.

use std::borrow::Cow;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use http_head::{HeaderList, Token};

/// A complete response from a filter.
#[derive(Debug, Clone)]
pub struct Reply {
    /// A final status. For a gRPC call it is mapped to a `grpc-status`.
    pub status: StatusCode,
    /// The proxy adds `x-request-id`, `date` and the length.
    pub headers: HeaderList,
    /// For a gRPC call, it becomes the `grpc-message`.
    pub body: Bytes,
    /// For a gRPC call, the status to send instead of the one that `status` maps to.
    pub grpc_status: Option<u16>,
    /// The response flag, if the reply reports a rejection or a failure.
    pub flag: Option<Flag>,
    /// The rule or reason, for the access log. It is not sent to the client.
    pub rule: Cow<'static, str>,
}

/// Why a filter replied, for the response flags in the access log and in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flag {
    /// A rate limit was exceeded.
    RateLimited,
    /// The request is not authenticated or not allowed.
    Denied,
    /// An external authorization service denied the request.
    DeniedExternally,
    /// The request was aborted by fault injection.
    FaultInjected,
    /// The filter, or a service that it needs, failed.
    Failed,
}

impl Reply {
    /// A reply without headers or body. It is boxed to keep results and futures small.
    pub fn new(status: StatusCode) -> Box<Self> {
        Box::new(Self {
            status,
            headers: HeaderList::new(),
            body: Bytes::new(),
            grpc_status: None,
            flag: None,
            rule: Cow::Borrowed(""),
        })
    }

    /// A rejection with `message` as its plain text body.
    pub fn reject(
        status: StatusCode,
        flag: Flag,
        rule: impl Into<Cow<'static, str>>,
        message: &str,
    ) -> Box<Self> {
        let mut reply = Self::new(status);
        let plain_text = HeaderValue::from_static("text/plain; charset=utf-8");
        reply.headers.insert(Token::ContentType, plain_text);
        reply.body = format!("{message}\n").into();
        reply.flag = Some(flag);
        reply.rule = rule.into();
        reply
    }
}
