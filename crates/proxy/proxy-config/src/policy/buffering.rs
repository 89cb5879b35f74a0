//! Body buffers: the `buffering` field of Defaults, a virtual host and a route.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::is_default;
use crate::value::units::Size;

const BUFFER_MAX: Size = Size(256 << 20);

/// How much of each body is held in memory. A size is at most 256MiB, and `0B` disables its buffer.
/// Each field is inherited separately: by a route from its virtual host, and by that from Defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BufferingSpec {
    /// A request body of up to this size is received in full before an endpoint is chosen, and is
    /// forwarded with `Content-Length`. A larger one streams, unless `max_request_body` rejects it.
    /// Upgrades and gRPC calls stream.
    ///
    /// Default: `0B`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Size>,
    /// Uses the `request` buffer for an upstream that needs `Content-Length`. A body that exceeds
    /// the buffer and has no `Content-Length` gets a 411. When buffer memory is short, a body with
    /// `Content-Length` is streamed instead of getting a 503.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_length: Option<bool>,
    /// How far a response is read ahead of a slow client, so that the upstream is free sooner. No
    /// data is delayed.
    ///
    /// Default: `0B`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response: Option<Size>,
    /// A streamed request body of up to this size is kept for retries, hedging and mirrors.
    ///
    /// Default: `64KiB`, and `1MiB` for resending a request that was refused or met a closed
    /// connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Size>,
}

impl BufferingSpec {
    pub(crate) fn validate(spec: Option<&Self>, at: Validator<'_>) {
        let Some(&Self {
            request,
            require_length: _,
            response,
            retry,
        }) = spec
        else {
            return;
        };
        for (field, size) in [
            ("request", request),
            ("response", response),
            ("retry", retry),
        ] {
            at.field(field).in_range(size, Size(0)..=BUFFER_MAX);
        }
    }
}

/// The buffer sizes of a route, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Buffering {
    /// The largest request body that is received in full before it is forwarded.
    pub request: usize,
    /// Whether a body that overflows that buffer streams if, and only if, its length is known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub require_length: bool,
    /// How far a response is read ahead of the client.
    pub response: usize,
    /// The largest streamed request body that can be sent again; `None` for the built-in limits.
    pub retry: Option<usize>,
}

impl Buffering {
    /// These sizes, with those that a more specific level sets.
    pub(crate) fn overridden_by(self, spec: Option<&BufferingSpec>) -> Self {
        let BufferingSpec {
            request,
            require_length,
            response,
            retry,
        } = spec.copied().unwrap_or_default();
        let bytes = |size: Size| size.0 as usize;
        Self {
            request: request.map_or(self.request, bytes),
            require_length: require_length.unwrap_or(self.require_length),
            response: response.map_or(self.response, bytes),
            retry: retry.map(bytes).or(self.retry),
        }
    }
}

/// One line for each size that is set.
impl fmt::Display for Buffering {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let enabled = |bytes| Some(bytes).filter(|it| *it > 0);
        for (name, bytes) in [
            ("request", enabled(self.request)),
            ("response", enabled(self.response)),
            ("retry", self.retry),
        ] {
            if let Some(bytes) = bytes {
                writeln!(f, "{name} buffer {}", Size(bytes as u64))?;
            }
        }
        if self.require_length && self.request > 0 {
            writeln!(f, "a request above its buffer needs Content-Length")?;
        }
        Ok(())
    }
}
