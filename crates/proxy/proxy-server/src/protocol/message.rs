//! The version-independent parts of an HTTP message: heads, framing, and the errors in them.

use std::net::IpAddr;

use http::{Method, StatusCode, Version};
use http_head::{HeaderList, any_byte};
pub(crate) use proxy_config::decision::Upgrade;

/// The most fields of a request at the edge. So many are parsed without an allocation.
pub(crate) const FIELDS_MAX: usize = 100;
/// A longer path gets a 414, because regular expressions may scan all of it. The query is limited
/// only by the size of the head.
pub(crate) const PATH_BYTES_MAX: usize = 16 * 1024;

/// The error text for a request target that is not a URI.
pub(crate) const INVALID_TARGET: &str =
    "the request target contains a character that is invalid in a URI";

/// A request head.
#[derive(Debug, Clone)]
pub(crate) struct RequestHead {
    pub(crate) method: Method,
    /// As received: UTF-8 without white space, ASCII control characters and `#`.
    pub(crate) target: String,
    pub(crate) version: Version,
    pub(crate) headers: HeaderList,
    /// The whole head as received, to restore the case of its names. Empty for HTTP/2.
    pub(crate) raw: Vec<u8>,
    pub(crate) origin: Origin,
}

/// What `http::request::origin` has established about a request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Origin {
    /// The client's address. `None` until the forwarded headers have been checked.
    pub(crate) client: Option<IpAddr>,
    /// The peer has been appended to `X-Forwarded-For`.
    pub(crate) lists_peer: bool,
}

impl Default for RequestHead {
    fn default() -> Self {
        Self {
            method: Method::GET,
            target: String::new(),
            version: Version::HTTP_11,
            headers: HeaderList::new(),
            raw: Vec::new(),
            origin: Origin::default(),
        }
    }
}

impl RequestHead {
    /// The target as text.
    pub(crate) fn target(&self) -> &str {
        &self.target
    }

    /// The version as the access log and `%PROTOCOL%` show it.
    pub(crate) fn version_name(&self) -> &'static str {
        match self.version {
            Version::HTTP_10 => "HTTP/1.0",
            Version::HTTP_2 => "HTTP/2",
            Version::HTTP_3 => "HTTP/3",
            _ => "HTTP/1.1",
        }
    }
}

/// A response head.
#[derive(Debug)]
pub(crate) struct ResponseHead {
    pub(crate) status: StatusCode,
    /// The reason phrase as received. `None` stands for the status's usual one.
    pub(crate) reason: Option<Box<str>>,
    pub(crate) version: Version,
    pub(crate) headers: HeaderList,
    /// The whole head as received, if the case of its names is to be preserved.
    pub(crate) raw: Option<Box<[u8]>>,
    /// It needed lenient parsing, so its sender may disagree about its framing.
    pub(crate) is_repaired: bool,
}

impl ResponseHead {
    /// The reason phrase for an HTTP/1 client.
    pub(crate) fn reason(&self) -> &[u8] {
        let usual = || self.status.canonical_reason();
        self.reason
            .as_deref()
            .or_else(usual)
            .unwrap_or_default()
            .as_bytes()
    }
}

impl Default for ResponseHead {
    fn default() -> Self {
        Self {
            status: StatusCode::OK,
            reason: None,
            version: Version::HTTP_11,
            headers: HeaderList::new(),
            raw: None,
            is_repaired: false,
        }
    }
}

/// How the end of a body is marked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// There is no body.
    Empty,
    /// A known length, at least 1.
    Length(u64),
    /// An unknown length: chunks in HTTP/1.1, frames in HTTP/2.
    Chunked,
    /// The connection closes (responses only).
    UntilClose,
}

/// What a body has available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// This many bytes of data, at least 1. Use them, then consume them.
    Data(usize),
    /// Nothing yet: wait for more input.
    Pending,
    /// The body is complete.
    End,
}

/// Why a head is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeadError {
    /// It is invalid, or two parsers could read it differently.
    #[error("{0}")]
    Malformed(&'static str),
    /// It has too many bytes or fields.
    #[error("the header section is too large")]
    TooLarge,
    /// The target alone is too long.
    #[error("the request target is too long")]
    TargetTooLong,
    /// Neither HTTP/1.0 nor HTTP/1.1.
    #[error("the HTTP version is not supported on this port")]
    Version,
    /// A transfer coding other than `chunked`.
    #[error("the transfer coding is not supported")]
    TransferCoding,
}

impl HeadError {
    /// Turns `TooLarge` into `TargetTooLong` if the limit was reached within the request target.
    pub(crate) fn refine_for_request(self, received: &[u8], bytes_max: usize) -> Self {
        let within = &received[..received.len().min(bytes_max)];
        match self {
            Self::TooLarge if within.contains(&b' ') && !within.contains(&b'\n') => {
                Self::TargetTooLong
            }
            _ => self,
        }
    }
}

/// Why receiving a body failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    /// The chunk framing or the trailers are invalid.
    #[error("{0}")]
    Malformed(&'static str),
    /// A filter rejected the body.
    #[error("the body was rejected")]
    Rejected,
    /// The connection closed before the end of the body.
    #[error("the body ended early")]
    Truncated,
    /// The sender reset the stream (HTTP/2).
    #[error("the stream was reset")]
    Reset,
}

/// Rejects a request target whose path is too long, or that is not a URI. Whether it may contain
/// raw UTF-8 depends on the listener, and is checked during routing.
#[inline(always)]
pub(crate) fn check_target(target: &str) -> Result<(), HeadError> {
    let path = || split_query(target).0;
    if target.len() > PATH_BYTES_MAX && path().len() > PATH_BYTES_MAX {
        return Err(HeadError::TargetTooLong);
    }
    // Clients never send `#`, some servers treat `\` in a path as `/`, and RFC 3986 forbids the
    // rest.
    let is_forbidden = |byte: u8| (byte <= b' ') | (byte == 0x7f) | (byte == b'#');
    let bytes = target.as_bytes();
    if any_byte(bytes, is_forbidden)
        || (any_byte(bytes, |byte| byte == b'\\') && path().contains('\\'))
    {
        return Err(HeadError::Malformed(INVALID_TARGET));
    }
    Ok(())
}

/// The path of a target, and its query with the `?`.
pub(crate) fn split_query(target: &str) -> (&str, &str) {
    target.split_at(memchr::memchr(b'?', target.as_bytes()).unwrap_or(target.len()))
}

/// Parses a `Content-Length` strictly: digits only, without a sign, spaces or a list.
pub(crate) fn parse_length(value: &[u8]) -> Option<u64> {
    if value.is_empty() || value.len() > 19 || !value.iter().all(u8::is_ascii_digit) {
        return None;
    }
    // Nineteen digits fit.
    Some(
        value
            .iter()
            .fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0')),
    )
}
