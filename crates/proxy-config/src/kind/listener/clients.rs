//! How long the clients of an http listener may take, and what they are believed, as compiled.
//!
//! Owns which setting counts: the listener's, else the mesh-wide one. Never measures a time.

use std::time::Duration;

use crate::compiled::{ConnectionKeepalive, Defaults};
use crate::value::path::{EscapedSlashes, UrlRules};

/// What a listener says of its clients.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientSettings {
    /// The time for a request head to arrive whole; `None`: as Defaults say.
    pub head_timeout: Option<Duration>,
    /// The time without a request; `None`: as Defaults say.
    pub idle_timeout: Option<Duration>,
    /// The time without progress of a body; `None`: as Defaults say.
    pub stream_idle_timeout: Option<Duration>,
    /// The time for a request to arrive whole; `None`: as Defaults say.
    pub request_timeout: Option<Duration>,
    /// Hops of proxies in front whose `x-forwarded-for` is believed; `None`: as Defaults say.
    pub trusted_hops: Option<u32>,
    /// What to do with `%2F` and `%5C` in paths; `None`: as Defaults say.
    pub escaped_slashes: Option<EscapedSlashes>,
    /// Whether raw UTF-8 and a bare `%` are accepted in URLs; `None`: as Defaults say.
    pub lenient_urls: Option<bool>,
    /// Who speaks HTTP/2 is asked by PING; `None`: never.
    pub keepalive: Option<ConnectionKeepalive>,
}

/// How long a client may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientTimeouts {
    /// For a request head to arrive whole.
    pub head: Duration,
    /// Without a request.
    pub idle: Duration,
    /// Without progress of a body.
    pub stream_idle: Duration,
    /// For a request to arrive whole; zero: as long as it likes.
    pub request: Duration,
}

impl ClientSettings {
    /// What holds at this listener.
    pub fn timeouts(&self, defaults: &Defaults) -> ClientTimeouts {
        ClientTimeouts {
            head: self.head_timeout.unwrap_or(defaults.head_timeout),
            idle: self.idle_timeout.unwrap_or(defaults.idle_timeout),
            stream_idle: (self.stream_idle_timeout).unwrap_or(defaults.stream_idle_timeout),
            request: self.request_timeout.unwrap_or(defaults.request_timeout),
        }
    }

    /// How many proxies in front of this listener are believed.
    pub fn trusted_hops(&self, defaults: &Defaults) -> u32 {
        self.trusted_hops.unwrap_or(defaults.trusted_hops)
    }

    /// What becomes of escaped slashes at this listener.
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
