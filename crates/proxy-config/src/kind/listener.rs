//! The kind Listener as written.

pub(crate) mod clients;
pub(crate) mod passthrough;
pub(crate) mod validate;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::resource::{
    ConnectionKeepaliveSpec, HeadersSpec, ListenerTlsSpec, ProxyProtocolSpec, Targets,
    TlsRouteSpec, is_default,
};
use crate::value::Bind;
use crate::value::path::EscapedSlashes;
use crate::value::units::Time;

/// An address that nodes bind, and what is spoken there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListenerSpec {
    /// `":8080"` for the node's `--proxy-ip`, or `ip:port`.
    pub bind: Bind,
    /// What is spoken there.
    pub protocol: ListenerProtocol,
    /// Whether, and how, TLS is spoken below that; left out: it is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<ListenerTlsSpec>,
    /// Whether connections begin with a header of the PROXY protocol, version 1 or 2, that says
    /// who the client is: `required`, or `optional`, or a map with the sources that are trusted; without
    /// those, whoever can connect can claim to be anybody. It must come within Defaults' `head_timeout`. Left out: they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_protocol: Option<ProxyProtocolSpec>,
    /// For `tls_passthrough` only: where connections go by what they ask for. The nearest name wins,
    /// wherever it is written: a name itself, then the longest `*.x`, then routes without names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<TlsRouteSpec>,
    /// Where connections go: for `tcp` and `udp`, and needed there; for `tls_passthrough`, where those go that
    /// no route takes, which are closed otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Targets>,
    /// For `tcp`, `tls_passthrough` and `udp`: a connection or session without a byte for so long is closed,
    /// `0s`: never. For `http`: a connection without a request, though one that never sent a byte ends at
    /// `head_timeout`. Left out: 1h, 1m for `udp`, and for `http` Defaults' `idle_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Time>,
    /// For `http`: the time for a request head to arrive whole. Over HTTP/2 a late one ends the
    /// connection, on which nothing can be sent before it. Left out: Defaults' `head_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head_timeout: Option<Time>,
    /// For `http`: a body without progress for so long is cut, unless its route has an `idle_timeout`. Left
    /// out: Defaults' `stream_idle_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_idle_timeout: Option<Time>,
    /// For `http`: the time for a request to arrive whole, its body included, `0s`: as long as something comes.
    /// It ends streams of a client's, too, as some of gRPC. Left out: Defaults' `request_timeout`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout: Option<Time>,
    /// For `http`: hops of proxies in front whose `x-forwarded-for` is believed. Left out: Defaults'
    /// `trusted_hops`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_hops: Option<u32>,
    /// For `http`: what to do with `%2F` and `%5C` in paths. Left out: Defaults' `escaped_slashes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub escaped_slashes: Option<EscapedSlashes>,
    /// For `http`: whether URLs may contain raw UTF-8, and paths a `%` that starts no escape. Left out: Defaults'
    /// `lenient_urls`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lenient_urls: Option<bool>,
    /// For `http`: a client that speaks HTTP/2 is asked by PING whether it is still there; left out: never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_keepalive: Option<Box<ConnectionKeepaliveSpec>>,
    /// What is changed of headers on this listener, for `http` only: before all other changes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: HeadersSpec,
}

/// What a listener speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ListenerProtocol {
    /// HTTP/1.1 and HTTP/2, whichever a client begins with; VirtualHosts attach to it.
    Http,
    /// Bytes, passed on as they are.
    Tcp,
    /// Datagrams: those of one client go to one endpoint, until neither sends any for the
    /// `idle_timeout`. A cluster's `limits.connections` bounds such sessions.
    Udp,
    /// TLS that is not ended here: where a connection goes is read from its first message, and every
    /// byte is passed on as it is. It must arrive within Defaults' `head_timeout`, in 16 KiB.
    TlsPassthrough,
}
