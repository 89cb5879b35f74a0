//! An HTTP listener's settings for downstream clients, and their fallback to `Defaults`.

use std::time::Duration;

use crate::kind::defaults::Defaults;
use crate::policy::connections::ConnectionKeepalive;
use crate::value::path::{EscapedSlashes, UrlRules};

/// An HTTP listener's settings for downstream clients. Unless noted, `None` falls back to
/// [`Defaults`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientSettings {
    /// The timeout for receiving a complete request head.
    pub head_timeout: Option<Duration>,
    /// The timeout for a connection without requests.
    pub idle_timeout: Option<Duration>,
    /// The timeout for a body that makes no progress.
    pub stream_idle_timeout: Option<Duration>,
    /// The timeout for receiving a complete request.
    pub request_timeout: Option<Duration>,
    /// The number of proxies in front whose `x-forwarded-for` is trusted.
    pub trusted_hops: Option<u32>,
    /// How `%2F` and `%5C` in paths are handled.
    pub escaped_slashes: Option<EscapedSlashes>,
    /// Whether raw UTF-8 and a bare `%` are accepted in URLs.
    pub lenient_urls: Option<bool>,
    /// HTTP/2 PING keepalive; `None` disables it.
    pub keepalive: Option<ConnectionKeepalive>,
}

/// The effective downstream timeouts of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientTimeouts {
    /// For receiving a complete request head.
    pub head: Duration,
    /// For a connection without requests.
    pub idle: Duration,
    /// For a body that makes no progress.
    pub stream_idle: Duration,
    /// For receiving a complete request; zero disables it.
    pub request: Duration,
}

impl ClientSettings {
    /// The effective timeouts.
    pub fn timeouts(&self, defaults: &Defaults) -> ClientTimeouts {
        ClientTimeouts {
            head: self.head_timeout.unwrap_or(defaults.head_timeout),
            idle: self.idle_timeout.unwrap_or(defaults.idle_timeout),
            stream_idle: (self.stream_idle_timeout).unwrap_or(defaults.stream_idle_timeout),
            request: self.request_timeout.unwrap_or(defaults.request_timeout),
        }
    }

    /// The effective number of trusted proxy hops.
    pub fn trusted_hops(&self, defaults: &Defaults) -> u32 {
        self.trusted_hops.unwrap_or(defaults.trusted_hops)
    }

    /// The effective handling of escaped slashes.
    pub fn escaped_slashes(&self, defaults: &Defaults) -> EscapedSlashes {
        self.escaped_slashes.unwrap_or(defaults.escaped_slashes)
    }

    /// Which URLs this listener accepts.
    pub fn url_rules(&self, defaults: &Defaults) -> UrlRules {
        UrlRules {
            escaped_slashes: self.escaped_slashes(defaults),
            lenient: self.lenient_urls.unwrap_or(defaults.lenient_urls),
        }
    }
}
