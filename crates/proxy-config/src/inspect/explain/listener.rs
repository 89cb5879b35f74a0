//! The listener section of an explanation.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::kind::defaults::Defaults;
use crate::kind::listener::clients::{ClientSettings, ClientTimeouts};
use crate::kind::listener::{Listener, Protocol};
use crate::policy::connections::ConnectionKeepalive;
use crate::value::units::Time;

/// A listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The downstream settings of an HTTP listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<ExplainedClients>,
    /// How long requests in flight may continue after the listener is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<Time>,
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
    /// Raw UTF-8 and a bare `%` are accepted in URLs.
    #[serde(default)]
    pub lenient_urls: bool,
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
            clients: match protocol {
                Protocol::Http(http) => Some(ExplainedClients::new(&http.clients, defaults)),
                Protocol::Tcp(_) | Protocol::Udp(_) | Protocol::TlsPassthrough(_) => None,
            },
            drain_timeout: Some(Time(defaults.drain_timeout)),
        }
    }
}

impl ExplainedClients {
    fn new(clients: &ClientSettings, defaults: &Defaults) -> Self {
        let ClientTimeouts {
            head,
            idle,
            stream_idle,
            request,
        } = clients.timeouts(defaults);
        Self {
            head_timeout: Time(head),
            idle_timeout: Time(idle),
            stream_idle_timeout: Time(stream_idle),
            request_timeout: Time(request).as_limit().map(Time),
            trusted_hops: clients.trusted_hops(defaults),
            lenient_urls: clients.url_rules(defaults).lenient,
            connection_keepalive: clients.keepalive.map(ConnectionKeepalive::explain),
        }
    }
}

/// The indented lines below the listener's name.
impl fmt::Display for ExplainedListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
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
            if let Some((interval, timeout)) = clients.connection_keepalive {
                write!(f, "; HTTP/2 PING every {interval} with timeout {timeout}")?;
            }
            writeln!(f)?;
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
