//! What an explanation tells of the listener that takes a request.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::compiled::{Defaults, Listener, Protocol};
use crate::value::units::Time;

/// A listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedListener {
    /// Its name.
    pub name: String,
    /// Its address.
    pub bind: String,
    /// What is spoken there.
    pub protocol: String,
    /// Where its certificates come from: Secrets, or files of the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<String>,
    /// Whether a client is turned away that asks for a name which none of them has.
    #[serde(default)]
    pub strict_sni: bool,
    /// How long a TLS handshake may take, where it speaks that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshake_timeout: Option<Time>,
    /// How long clients may take, where it speaks HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<ExplainedClients>,
    /// What is under way when it closes has so long to end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<Time>,
}

/// How long clients may take.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedClients {
    /// For a request head to arrive whole.
    pub head_timeout: Time,
    /// Without a request.
    pub idle_timeout: Time,
    /// Without progress of a body, where the route says nothing else.
    pub stream_idle_timeout: Time,
    /// For a request to arrive whole; left out: as long as something comes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout: Option<Time>,
    /// Hops of proxies in front whose `x-forwarded-for` is believed.
    #[serde(default)]
    pub trusted_hops: u32,
    /// Raw UTF-8 and a bare `%` are accepted in URLs.
    #[serde(default)]
    pub lenient_urls: bool,
    /// Who speaks HTTP/2 is asked by PING so often whether it is still there, and has so long to answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_keepalive: Option<(Time, Time)>,
}

/// What is told below its name.
impl fmt::Display for ExplainedListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.strict_sni {
            writeln!(
                f,
                "  who asks for a name that none of them has is turned away"
            )?;
        }
        if let Some(clients) = &self.clients {
            write!(
                f,
                "  clients have {} for a request's head, {} between requests, and {} without progress of a body",
                clients.head_timeout, clients.idle_timeout, clients.stream_idle_timeout
            )?;
            if let Some(time) = clients.request_timeout {
                write!(f, "; a request is here whole within {time}")?;
            }
            if clients.trusted_hops > 0 {
                let hops = clients.trusted_hops;
                let s = if hops == 1 { "" } else { "s" };
                write!(f, "; x-forwarded-for is believed over {hops} hop{s}")?;
            }
            if clients.lenient_urls {
                write!(f, "; URLs may have raw UTF-8 and a bare %")?;
            }
            if let Some((interval, timeout)) = clients.connection_keepalive {
                write!(f, "; a PING every {interval} is answered within {timeout}")?;
            }
            writeln!(f)?;
        }
        if let Some(time) = self.handshake_timeout {
            writeln!(f, "  a TLS handshake has {time}")?;
        }
        match self.drain_timeout {
            Some(time) => writeln!(f, "  what is under way when it closes has {time}"),
            None => Ok(()),
        }
    }
}

impl ExplainedListener {
    pub(crate) fn new(listener: &Listener, defaults: &Defaults) -> Self {
        let clients = match &listener.protocol {
            Protocol::Http(http) => Some(&http.clients),
            _ => None,
        };
        let tls = listener.tls.iter();
        let certificates = tls.flat_map(|tls| &tls.certificates);
        Self {
            name: listener.name.to_string(),
            bind: listener.bind.to_string(),
            protocol: listener.protocol_description().to_owned(),
            certificates: certificates.map(ToString::to_string).collect(),
            strict_sni: listener.tls.as_ref().is_some_and(|tls| tls.strict_sni),
            handshake_timeout: (listener.tls.as_ref()).map(|tls| Time(tls.handshake_timeout)),
            clients: clients.map(|clients| {
                let times = clients.timeouts(defaults);
                let keepalive = clients.keepalive;
                ExplainedClients {
                    head_timeout: Time(times.head),
                    idle_timeout: Time(times.idle),
                    stream_idle_timeout: Time(times.stream_idle),
                    request_timeout: Some(Time(times.request)).filter(|time| !time.0.is_zero()),
                    trusted_hops: clients.trusted_hops(defaults),
                    lenient_urls: clients.url_rules(defaults).lenient,
                    connection_keepalive: keepalive.map(|it| (Time(it.interval), Time(it.timeout))),
                }
            }),
            drain_timeout: Some(Time(defaults.drain_timeout)),
        }
    }
}
