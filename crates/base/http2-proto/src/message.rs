//! The heads of requests and responses.

use http::{HeaderValue, Method, StatusCode};
use http_head::HeaderList;

/// A received request head that is well-formed, unless it has a [`Flaw`].
#[derive(Debug, Default)]
pub struct Request {
    /// `:method`.
    pub method: Method,
    /// The first of `headers` is `:authority`, as `host`. It is not empty, but may not be a valid host.
    pub has_authority: bool,
    /// `:path` without a fragment: UTF-8 without white space and ASCII control characters. Empty
    /// for a plain CONNECT.
    pub path: String,
    /// `:protocol`, on an extended CONNECT (RFC 8441).
    pub protocol: Option<Box<HeaderValue>>,
    /// The regular fields.
    pub headers: HeaderList,
    /// The declared length, which the body is verified to have.
    pub content_length: Option<u64>,
    /// Why the request must not be forwarded.
    pub flaw: Option<Flaw>,
}

/// A defect of a request that deserves an error response rather than a reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// Fields were dropped because of their size.
    TooLarge,
    /// A value starts or ends with white space (RFC 9113, 8.2.1).
    PaddedValue,
}

/// A received response head, interim or final. White space around its values is removed.
#[derive(Debug)]
pub struct Response {
    /// `:status`.
    pub status: StatusCode,
    /// The regular fields.
    pub headers: HeaderList,
    /// The declared length, which the body is verified to have if the response can have one.
    pub content_length: Option<u64>,
}

/// The pseudo-header fields of a request to send.
#[derive(Debug, Clone, Copy)]
pub struct RequestLine<'a> {
    /// `:method`.
    pub method: &'a Method,
    /// `:scheme`. Not sent for a plain CONNECT.
    pub scheme: &'a str,
    /// `:authority`.
    pub authority: &'a str,
    /// `:path`. Not sent for a plain CONNECT.
    pub path: &'a str,
    /// `:protocol`, for an extended CONNECT.
    pub protocol: Option<&'a str>,
}

impl<'a> RequestLine<'a> {
    /// A plain CONNECT to a host and port (RFC 9113, 8.5).
    pub fn connect(authority: &'a str) -> Self {
        static CONNECT: Method = Method::CONNECT;
        Self {
            method: &CONNECT,
            scheme: "",
            authority,
            path: "",
            protocol: None,
        }
    }
}
