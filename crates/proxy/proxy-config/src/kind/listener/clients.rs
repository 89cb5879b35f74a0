//! An HTTP listener's settings for downstream clients, and their fallback to `Defaults`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::kind::defaults::Defaults;
use crate::kind::virtual_host::router::VirtualHost;
use crate::policy::connections::ConnectionKeepalive;
use crate::policy::forwarded::{ForwardingPolicy, UntrustedHeaders};
use crate::policy::sni_domains::SniDomains;
use crate::value::network::NetworkSet;
use crate::value::path::{EscapedSlashes, UrlRules};

/// How long a service may leave a connection unused, or take for a request head.
const SERVICE_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The most fields in a request head at the edge.
const EDGE_FIELDS_MAX: usize = 100;
/// As large as any common server accepts.
const SERVICE_HEAD: HeadSize = HeadSize {
    bytes: 1 << 20,
    fields: 1000,
};
/// Allows for the headers that the caller's node adds.
const SERVICE_PORT_HEAD: HeadSize = HeadSize {
    bytes: SERVICE_HEAD.bytes + (64 << 10),
    fields: SERVICE_HEAD.fields + 100,
};

/// What the clients of a listener are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum ClientRole {
    /// Any clients.
    #[default]
    Edge,
    /// Local services, whose calls pass as they were sent.
    Service,
    /// The nodes of callers.
    Node,
}

/// The limits of a request head. A larger one gets a 431.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeadSize {
    /// The size of the request line and the fields.
    pub bytes: usize,
    /// The number of fields.
    pub fields: usize,
}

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
    /// The peers whose forwarded headers are trusted.
    pub trusted_proxies: Option<NetworkSet>,
    /// What happens to those of other peers; `None` removes them.
    pub untrusted_headers: Option<UntrustedHeaders>,
    /// The hosts that need a matching SNI; `None` if none does.
    pub sni_domains: Option<Arc<SniDomains>>,
    pub(crate) role: ClientRole,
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
    /// For a body that makes no progress; zero disables it.
    pub stream_idle: Duration,
    /// `stream_idle` does not end a stream or tunnel that only has nothing to send.
    pub spares_quiet_streams: bool,
    /// For receiving a complete request; zero disables it.
    pub request: Duration,
}

impl ClientSettings {
    /// The settings for the calls of local services. A caller is the client, whatever proxies are in
    /// front of the edge, but it may pass on the forwarded headers that it has received.
    pub fn for_service_calls() -> Self {
        Self {
            role: ClientRole::Service,
            head_timeout: Some(SERVICE_IDLE_TIMEOUT),
            idle_timeout: Some(SERVICE_IDLE_TIMEOUT),
            stream_idle_timeout: Some(Duration::ZERO),
            request_timeout: Some(Duration::ZERO),
            escaped_slashes: Some(EscapedSlashes::Keep),
            lenient_urls: Some(true),
            trusted_hops: Some(0),
            ..Self::default()
        }
    }

    /// The settings of the service port, which accepts whatever the caller's node has.
    pub(crate) fn for_service_port() -> Self {
        Self {
            role: ClientRole::Node,
            ..Self::for_service_calls()
        }
    }

    /// Whether URLs and forwarded headers pass as they were sent.
    #[inline]
    pub fn is_transparent(&self) -> bool {
        self.role != ClientRole::Edge
    }

    /// The effective limits of a request head.
    #[inline]
    pub fn head_size(&self, defaults: &Defaults) -> HeadSize {
        match self.role {
            ClientRole::Edge => HeadSize {
                bytes: defaults.max_head_bytes,
                fields: EDGE_FIELDS_MAX,
            },
            ClientRole::Service => SERVICE_HEAD,
            ClientRole::Node => SERVICE_PORT_HEAD,
        }
    }

    /// The effective timeouts.
    #[inline]
    pub fn timeouts(&self, defaults: &Defaults) -> ClientTimeouts {
        ClientTimeouts {
            head: self.head_timeout.unwrap_or(defaults.head_timeout),
            idle: self.idle_timeout.unwrap_or(defaults.idle_timeout),
            stream_idle: (self.stream_idle_timeout).unwrap_or(defaults.stream_idle_timeout),
            spares_quiet_streams: defaults.spares_quiet_streams
                && self.stream_idle_timeout.is_none(),
            request: self.request_timeout.unwrap_or(defaults.request_timeout),
        }
    }

    /// The effective number of trusted proxy hops.
    pub fn trusted_hops(&self, defaults: &Defaults) -> u32 {
        self.forwarding(defaults).hops
    }

    /// Whether `peer` is in the effective `trusted_proxies`.
    pub(super) fn lists_proxy(&self, peer: IpAddr, defaults: &Defaults) -> bool {
        let proxies = self.forwarding(defaults).proxies;
        proxies.is_some_and(|it| it.contains(peer))
    }

    /// The effective treatment of forwarded headers.
    #[inline]
    pub fn forwarding<'a>(&'a self, defaults: &'a Defaults) -> ForwardingPolicy<'a> {
        // Together they describe one chain of proxies, so they are inherited together.
        let (proxies, hops) = match (self.trusted_proxies.as_ref(), self.trusted_hops) {
            (None, None) => (defaults.trusted_proxies.as_ref(), defaults.trusted_hops),
            (proxies, hops) => (proxies, hops.unwrap_or(0)),
        };
        let is_edge = !self.is_transparent();
        ForwardingPolicy {
            proxies,
            hops,
            removes_untrusted: is_edge && self.untrusted_headers != Some(UntrustedHeaders::Keep),
            appends_peer: is_edge,
        }
    }

    /// The effective handling of escaped slashes.
    pub fn escaped_slashes(&self, defaults: &Defaults) -> EscapedSlashes {
        self.escaped_slashes.unwrap_or(defaults.escaped_slashes)
    }

    /// The handling that replaces the listener's for `host`, if any. Its `keep` is guarded.
    pub fn escaped_slashes_of(
        &self,
        host: &VirtualHost,
        defaults: &Defaults,
    ) -> Option<EscapedSlashes> {
        let keeps = defaults.hosts_keep_escaped_slashes && self.escaped_slashes.is_none();
        host.escaped_slashes
            .or_else(|| keeps.then_some(EscapedSlashes::Keep))
    }

    /// Which URLs this listener accepts.
    #[inline]
    pub fn url_rules(&self, defaults: &Defaults) -> UrlRules {
        UrlRules {
            escaped_slashes: self.escaped_slashes(defaults),
            lenient: self.lenient_urls.unwrap_or(defaults.lenient_urls),
        }
    }
}
