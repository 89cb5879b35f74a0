//! The limits, response and errors of one call.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, StatusCode};

/// The `User-Agent` of a call that specifies none. Common firewall rules require the header.
pub const USER_AGENT: &str = concat!("skein/", env!("CARGO_PKG_VERSION"));

/// The limits of one call.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// From the start of the call to the end of the response.
    pub timeout: Duration,
    /// A longer response body is an error.
    pub body_bytes_max: usize,
}

/// A complete response.
#[derive(Debug, Clone, Default)]
pub struct Response {
    /// The status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
    /// The trailers; empty if there are none.
    pub trailers: HeaderMap,
}

/// Why a call has no response. The texts are for logs, not for clients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The timeout expired.
    #[error("the request timed out")]
    Timeout,
    /// The response body exceeds the limit.
    #[error("the response body is too large")]
    BodyTooLarge,
    /// The server did respond, but the response is malformed or incomplete.
    #[error("{0}")]
    InvalidResponse(String),
    /// The request could not be sent, or there was no response.
    #[error("{0}")]
    Failed(String),
}

impl Error {
    /// A failure of `action`, with the chain of its causes.
    pub(crate) fn caused_by(action: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        let mut text = action.to_owned();
        for cause in std::iter::successors(Some(error), |error| error.source()) {
            text.push_str(": ");
            text.push_str(&cause.to_string());
        }
        Self::Failed(text)
    }

    /// The same error, for a server that has started to respond.
    pub(crate) fn in_response(self) -> Self {
        match self {
            Self::Failed(text) => Self::InvalidResponse(text),
            other => other,
        }
    }
}
