//! The listener section of an explanation.

use std::fmt;

use proxy_config::compiled::{
    ClientTimeouts, Defaults, Http2Options, HttpListener, Listener, Protocol,
};
use proxy_config::{NetworkSet, Time};
use serde::{Deserialize, Serialize};

use super::http2::{custom_options, keepalive_times};

/// A listener.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedListener {
    /// The listener's name.
    pub name: String,
    /// The bound address.
    pub bind: String,
    /// The protocol, for display.
    pub protocol: String,
    /// The sources of the certificates: Secrets, files, or the issuer of managed ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<String>,
    /// Whether clients whose SNI matches no certificate are rejected.
    #[serde(default)]
    pub strict_sni: bool,
    /// The TLS handshake timeout, if the listener terminates TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshake_timeout: Option<Time>,
    /// The UDP port that `Alt-Svc` advertises, if the listener serves HTTP/3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http3_port: Option<u16>,
    /// The downstream settings of an HTTP listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<ExplainedClients>,
    /// How long requests in flight may continue after the listener is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<Time>,
    /// The limit on the connections of one client, for display.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections_per_client: Option<String>,
}

/// The effective downstream settings of an HTTP listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedClients {
    /// The timeout for receiving a complete request head.
    pub head_timeout: Time,
    /// The timeout for a connection without requests.
    pub idle_timeout: Time,
    /// The timeout for a body that makes no progress, unless the route overrides it.
    pub stream_idle_timeout: Time,
    /// The timeout for receiving a complete request, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout: Option<Time>,
    /// The number of proxies in front whose `x-forwarded-for` is trusted.
    #[serde(default)]
    pub trusted_hops: u32,
    /// The ranges of the trusted proxies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<String>,
    /// The forwarded headers of peers that are not trusted proxies are removed.
    #[serde(default)]
    pub removes_untrusted_headers: bool,
    /// The hosts that need a matching SNI.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sni_domains: Vec<String>,
    /// Raw UTF-8 and a bare `%` are accepted in URLs.
    #[serde(default)]
    pub lenient_urls: bool,
    /// The HTTP/2 settings, unless they are the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http2: Option<Http2Options>,
    /// The interval and timeout of HTTP/2 PING keepalive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_keepalive: Option<(Time, Time)>,
}

impl ExplainedListener {
    pub(super) fn new(listener: &Listener, defaults: &Defaults) -> Self {
        let Listener {
            name,
            bind,
            is_any_family: _,
            protocol,
            tls,
            proxy_protocol: _,
            connections_per_client,
        } = listener;
        let certificates = tls.iter().flat_map(|tls| &tls.certificates);
        let certificates = certificates.map(ToString::to_string);
        let managed = listener.issuer().map(ToString::to_string);
        Self {
            name: name.to_string(),
            bind: bind.to_string(),
            protocol: listener.protocol_description().to_owned(),
            certificates: certificates.chain(managed).collect(),
            strict_sni: tls.as_ref().is_some_and(|tls| tls.strict_sni),
            handshake_timeout: tls.as_ref().map(|tls| Time(tls.handshake_timeout)),
            http3_port: listener.advertised_port(bind.port()),
            clients: match protocol {
                Protocol::Http(http) => Some(ExplainedClients::new(http, defaults)),
                Protocol::Tcp(_) | Protocol::Udp(_) | Protocol::TlsPassthrough(_) => None,
            },
            drain_timeout: Some(Time(defaults.drain_timeout)),
            connections_per_client: connections_per_client.as_ref().map(ToString::to_string),
        }
    }
}

impl ExplainedClients {
    fn new(http: &HttpListener, defaults: &Defaults) -> Self {
        let clients = &http.clients;
        let ClientTimeouts {
            head,
            idle,
            stream_idle,
            spares_quiet_streams: _,
            request,
        } = clients.timeouts(defaults);
        let forwarding = clients.forwarding(defaults);
        let proxies = forwarding.proxies.map_or(&[][..], NetworkSet::networks);
        let sni_domains = clients.sni_domains.iter().flat_map(|it| it.domains());
        Self {
            head_timeout: Time(head),
            idle_timeout: Time(idle),
            stream_idle_timeout: Time(stream_idle),
            request_timeout: Time(request).as_limit().map(Time),
            trusted_hops: forwarding.hops,
            trusted_proxies: proxies.iter().map(ToString::to_string).collect(),
            removes_untrusted_headers: forwarding.removes_untrusted,
            sni_domains: sni_domains.map(ToString::to_string).collect(),
            lenient_urls: clients.url_rules(defaults).lenient,
            http2: custom_options(http.http2, Http2Options::default()),
            connection_keepalive: clients.keepalive.map(keepalive_times),
        }
    }
}

/// The indented lines below the listener's name.
impl fmt::Display for ExplainedListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(limit) = &self.connections_per_client {
            writeln!(f, "  connections per client: {limit}")?;
        }
        if self.strict_sni {
            writeln!(
                f,
                "  strict SNI: server names without a certificate are rejected"
            )?;
        }
        if let Some(clients) = &self.clients {
            write!(
                f,
                "  head timeout {}, idle timeout {}, stream idle timeout {}",
                clients.head_timeout, clients.idle_timeout, clients.stream_idle_timeout
            )?;
            if let Some(time) = clients.request_timeout {
                write!(f, ", request timeout {time}")?;
            }
            if clients.trusted_hops > 0 {
                let hops = clients.trusted_hops;
                let s = if hops == 1 { "" } else { "s" };
                write!(f, "; {hops} trusted x-forwarded-for hop{s}")?;
            }
            if clients.lenient_urls {
                write!(f, "; URLs may have raw UTF-8 and a bare %")?;
            }
            if let Some(http2) = clients.http2 {
                write!(f, "; {http2}")?;
            }
            if let Some((interval, timeout)) = clients.connection_keepalive {
                write!(f, "; HTTP/2 PING every {interval} with timeout {timeout}")?;
            }
            writeln!(f)?;
            if !clients.trusted_proxies.is_empty() {
                let ranges = clients.trusted_proxies.join(" ");
                writeln!(f, "  assuming that the peer is a trusted proxy: {ranges}")?;
            } else if clients.removes_untrusted_headers && clients.trusted_hops == 0 {
                writeln!(f, "  no trusted proxies: forwarded headers are removed")?;
            }
            if !clients.sni_domains.is_empty() {
                let domains = clients.sni_domains.join(" ");
                writeln!(f, "  421 unless the SNI and the host agree on: {domains}")?;
            }
        }
        if let Some(port) = self.http3_port {
            writeln!(f, "  HTTP/3, advertised on UDP port {port}")?;
        }
        if let Some(time) = self.handshake_timeout {
            writeln!(f, "  TLS handshake timeout {time}")?;
        }
        match self.drain_timeout {
            Some(time) => writeln!(f, "  drain timeout {time}"),
            None => Ok(()),
        }
    }
}
