//! The timeouts and size limits of a compiled route.

use std::time::Duration;

use crate::policy::buffering::Buffering;

/// A route's timeouts and size limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RouteLimits {
    /// The timeout from the last byte of the request to the end of the response, including retries;
    /// `None` disables it.
    pub timeout: Option<Duration>,
    /// `timeout` is the built-in one, which ends with the response head so that streams are not
    /// cut.
    pub timeout_ends_at_head: bool,
    /// The stream idle timeout; zero disables it, and `None` falls back to the listener's.
    pub idle_timeout: Option<Duration>,
    /// The timeout from the request head to the end of the response; `None` disables it.
    pub max_stream_duration: Option<Duration>,
    /// The cap on a call's `grpc-timeout`, which replaces `timeout`. Zero means no cap, and `None`
    /// caps it at `timeout`.
    pub grpc_timeout_max: Option<Duration>,
    /// The maximum size of a request body in bytes; `None` means no limit.
    pub body: Option<u64>,
    /// `body` applies even if no filter reads the body: the route forwards, or sets its own limit.
    pub enforces_body: bool,
    /// The sizes of the body buffers.
    pub buffering: Buffering,
}

impl RouteLimits {
    /// The body limit that applies to every request of the route.
    #[inline]
    pub fn enforced_body(&self) -> Option<u64> {
        self.body.filter(|_| self.enforces_body)
    }
}
