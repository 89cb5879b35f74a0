//! The `Listener` kind: an address to bind and the protocol served there.

pub(crate) mod clients;
mod compiled;
mod http3;
pub(crate) mod passthrough;
mod protocol;
mod validate;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind};
use crate::kind::context::CompileContext;
use crate::kind::defaults::CompiledDefaults;
use crate::kind::defaults::file_scope;
use crate::kind::dependency::{Claim, ClaimKey, Dependency, IsWanted};
use crate::kind::filter::FilterSpec;
use crate::kind::resource::Metadata;
use crate::kind::secret::{header_dependencies, secret_dependency, secret_id, tsig_dependency};
use crate::kind::split::{Targets, Traffic};
use crate::kind::virtual_host::https_redirect;
use crate::policy::client_connections::ClientConnectionsSpec;
use crate::policy::connections::ConnectionKeepaliveSpec;
use crate::policy::error_pages::ErrorPageSpec;
use crate::policy::forwarded::UntrustedHeaders;
use crate::policy::headers::HeadersSpec;
use crate::policy::http2::Http2Spec;
use crate::policy::proxy_protocol::ProxyProtocolSpec;
use crate::policy::sni_domains::SniDomains;
use crate::policy::tls::downstream::{ListenerTls, ListenerTlsSpec};
use crate::validation::Validator;
use crate::value::bind::Bind;
use crate::value::host::Authority;
use crate::value::is_default;
use crate::value::name::Name;
use crate::value::network::{Network, NetworkSet};
use crate::value::path::EscapedSlashes;
use crate::value::units::Time;
use clients::{ClientRole, ClientSettings};
pub use compiled::Listener;
use compiled::ListenerTemplate;
use passthrough::TlsRouteSpec;
pub use protocol::{
    Http3Options, HttpListener, Protocol, TcpListener, TlsPassthrough, UdpListener,
};

// Envoy's defaults.
const DEFAULT_TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const DEFAULT_UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// An address that nodes bind, and the protocol served there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListenerSpec {
    /// The address: `":8080"` for the node's `--proxy-ip`, or `ip:port`.
    pub bind: Bind,
    /// The protocol to serve.
    pub protocol: ListenerProtocol,
    /// Terminates TLS: `auto` for certificates from an ACME CA, `internal` for certificates from
    /// the mesh's own root, or a map of settings.
    ///
    /// Default: plaintext.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<ListenerTlsSpec>,
    /// For `http` without `tls`: the port, usually 443, to which requests are redirected with HTTPS
    /// and status 308. The listener then serves only ACME challenges, and the virtual hosts that
    /// name it in `listeners`.
    ///
    /// Default: no redirect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.7"))]
    pub redirect_to_https: Option<u16>,
    /// Accepts a PROXY protocol header (version 1 or 2) with the client's address at the start of
    /// each connection: `required`, `optional`, or a map that also lists the trusted sources.
    /// Without trusted sources, any client can claim any address. The header must arrive within the
    /// `head_timeout` of Defaults.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_protocol: Option<ProxyProtocolSpec>,
    /// Limits the open connections of each client address. Not for `udp`.
    ///
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections_per_client: Option<Box<ClientConnectionsSpec>>,
    /// For `tls_passthrough`: routes by SNI and ALPN. The most specific name wins, regardless of
    /// order: an exact name, then the longest `*.x`, then routes without names.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<TlsRouteSpec>,
    /// The target clusters or addresses, or `{ service: NAME }` for a `tcp` Service. Required for
    /// `tcp` and `udp`. For `tls_passthrough`, the target of connections that match no route, which
    /// are otherwise closed.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Targets>,
    /// For `tcp`, `tls_passthrough` and `udp`: closes a connection or session that has had no
    /// traffic for this long; `0s` disables it. For `http`: closes a connection that has had no
    /// request for this long; one that never sent a byte is closed at `head_timeout`.
    ///
    /// Default: `1h`; `1m` for `udp`; from Defaults for `http`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Time>,
    /// For `http`: the timeout for receiving a complete request head. Over HTTP/2 it closes the
    /// connection, because an incomplete header block blocks all other frames.
    ///
    /// Default: from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head_timeout: Option<Time>,
    /// For `http`: aborts a body that has made no progress for this long, unless its route sets
    /// `idle_timeout`.
    ///
    /// Default: from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_idle_timeout: Option<Time>,
    /// For `http`: the timeout for receiving a complete request, including its body. `0s` disables
    /// it. It also ends client streams, such as those of gRPC.
    ///
    /// Default: from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_timeout: Option<Time>,
    /// For `http`: the addresses of the proxies in front, whose forwarded headers are trusted. The
    /// client is the last entry of `x-forwarded-for` that is not among them.
    ///
    /// Default: from Defaults, unless the listener sets `trusted_hops`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_proxies: Option<Vec<Network>>,
    /// For `http`: the number of proxies in front. With N hops, the client's address is the Nth
    /// entry from the end of `x-forwarded-for`. Without `trusted_proxies`, a number above 0 trusts
    /// every peer.
    ///
    /// Default: from Defaults, unless the listener sets `trusted_proxies`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_hops: Option<u32>,
    /// For `http`: what happens to `forwarded`, `x-forwarded-*`, `x-real-ip` and similar headers from
    /// a peer that is not a trusted proxy.
    ///
    /// Default: `remove`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub untrusted_forwarded_headers: Option<UntrustedHeaders>,
    /// For `http` with `tls`: responds with 421 unless the request's host and the connection's SNI
    /// have the same best match in this list. Hosts that match no entry are not restricted.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sni_domains: Vec<Authority>,
    /// For `http`: how `%2F` and `%5C` in paths are handled.
    ///
    /// Default: from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub escaped_slashes: Option<EscapedSlashes>,
    /// For `http`: accepts raw UTF-8 in URLs, and a `%` that starts no escape in paths.
    ///
    /// Default: from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lenient_urls: Option<bool>,
    /// For `http`: the stream limit and flow-control windows of HTTP/2 clients.
    ///
    /// Default: `{}`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http2: Http2Spec,
    /// For `http` with `tls`: also serves HTTP/3 on the same UDP port, and advertises it with
    /// `Alt-Svc`. The limits in `http2` apply to it too.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http3: bool,
    /// The UDP port that `Alt-Svc` names, if clients reach the listener through another port.
    ///
    /// Default: the port of `bind`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http3_advertised_port: Option<u16>,
    /// For `http`: PING keepalive for HTTP/2 clients.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection_keepalive: Option<Box<ConnectionKeepaliveSpec>>,
    /// For `http`: header mutations, applied before those of all other levels.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: HeadersSpec,
    /// For `http`: error pages, for the statuses that the route and the virtual host do not list.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub error_pages: Vec<ErrorPageSpec>,
    /// Filters, which run before those of virtual hosts and routes. A `tcp`, `tls_passthrough` or
    /// `udp` listener accepts only `authorize`, with rules on the client address.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<FilterSpec>,
}

/// The protocol of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ListenerProtocol {
    /// HTTP/1.1 and HTTP/2, detected per connection. Virtual hosts attach to it.
    Http,
    /// TCP proxying.
    Tcp,
    /// UDP proxying. A client's datagrams form a session with one endpoint, which ends after
    /// `idle_timeout` without traffic. The cluster's `limits.connections` limits the number of
    /// sessions.
    Udp,
    /// TLS without termination: the connection is routed by its ClientHello and forwarded
    /// unchanged. The ClientHello must fit in 16 KiB and arrive within the `head_timeout` of
    /// Defaults.
    TlsPassthrough,
}

impl ResourceKind for ListenerSpec {
    const KIND: Kind = Kind::Listener;
    type Compiled = ListenerTemplate;

    fn validate(&self, _: &Metadata, at: Validator<'_>) {
        validate::validate_listener(self, at);
    }

    fn references(&self, namespace: &Arc<str>) -> Vec<Dependency<'_>> {
        self.references_to(namespace, &|_| true)
    }

    fn references_to(&self, namespace: &Arc<str>, is_wanted: IsWanted<'_>) -> Vec<Dependency<'_>> {
        let is_secret_wanted = |name: &Name| is_wanted(&secret_id(name, namespace));
        let secrets = (self.tls.iter()).flat_map(|tls| tls.fields().secrets(is_secret_wanted));
        let mut all: Vec<_> = secrets
            .map(|secret| secret_dependency(secret, namespace))
            .chain(header_dependencies(
                self.headers.secrets("headers"),
                namespace,
            ))
            .collect();
        let acme = self.tls.as_ref().and_then(|it| it.fields().acme.as_deref());
        all.extend(tsig_dependency(acme, "tls.acme", namespace));
        all.extend(FilterSpec::references_of_all(
            &self.filters,
            namespace,
            "filters",
        ));
        let traffic = match self.protocol {
            ListenerProtocol::Udp => Traffic::Udp,
            _ => Traffic::Tcp,
        };
        let targets = self.to.iter();
        for cluster in targets.flat_map(|to| to.references(namespace, "to", traffic, None)) {
            all.push(match self.protocol {
                ListenerProtocol::Udp => {
                    cluster.require(|_, cluster| validate::check_udp_cluster(cluster))
                }
                _ => cluster,
            });
        }
        for (index, route) in self.routes.iter().enumerate() {
            let path = format!("routes[{index}].to");
            all.extend(route.to.references(namespace, &path, traffic, None));
        }
        all.retain(|it| is_wanted(&it.target));
        all
    }

    fn claims(&self) -> Vec<Claim<'_>> {
        vec![Claim {
            key: ClaimKey::Port(self.bind.port),
            path: "bind".to_owned(),
            conflict: Box::new(|_, other| validate::check_bind_conflict(self, other)),
        }]
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<ListenerTemplate> {
        // `client_settings` and `compile_tls` compile the fields that are bound to `_`.
        let Self {
            bind,
            protocol,
            tls: _,
            redirect_to_https,
            ref proxy_protocol,
            ref connections_per_client,
            ref routes,
            ref to,
            idle_timeout,
            head_timeout: _,
            stream_idle_timeout: _,
            request_timeout: _,
            trusted_proxies: _,
            trusted_hops: _,
            untrusted_forwarded_headers: _,
            sni_domains: _,
            escaped_slashes: _,
            lenient_urls: _,
            ref http2,
            http3,
            http3_advertised_port: advertised_port,
            connection_keepalive: _,
            ref headers,
            ref error_pages,
            ref filters,
        } = *self;
        let filters = FilterSpec::compile_all(filters, None, context)?;
        let to = match to {
            Some(to) => Some(to.compile(&BTreeMap::new(), context)?),
            None => None,
        };
        let idle_timeout_or = |default| idle_timeout.map_or(Some(default), Time::as_limit);
        let protocol = match protocol {
            ListenerProtocol::Http => Protocol::Http(HttpListener {
                router: Arc::default(),
                http2: http2.compile(),
                http3: http3.then_some(Http3Options { advertised_port }),
                headers: headers.compile(context)?,
                error_pages: ErrorPageSpec::compile_all(error_pages, &file_scope(context)),
                filters,
                clients: self.client_settings(),
            }),
            ListenerProtocol::Tcp => Protocol::Tcp(TcpListener {
                to: to?,
                filters,
                idle_timeout: idle_timeout_or(DEFAULT_TCP_IDLE_TIMEOUT),
            }),
            ListenerProtocol::Udp => Protocol::Udp(UdpListener {
                to: to?,
                filters,
                idle_timeout: idle_timeout_or(DEFAULT_UDP_IDLE_TIMEOUT),
            }),
            ListenerProtocol::TlsPassthrough => Protocol::TlsPassthrough(TlsPassthrough {
                routes: TlsRouteSpec::compile_all(routes, context)?,
                to,
                filters,
                idle_timeout: idle_timeout_or(DEFAULT_TCP_IDLE_TIMEOUT),
            }),
        };
        Some(ListenerTemplate {
            name: context.resource.name(),
            bind,
            protocol,
            redirect: redirect_to_https.and_then(|port| https_redirect(port, context)),
            tls: self.compile_tls(context)?,
            proxy_protocol: proxy_protocol.as_ref().map(ProxyProtocolSpec::compile),
            connections_per_client: connections_per_client.as_ref().map(|it| it.compile()),
        })
    }
}

impl ListenerSpec {
    /// Whether the protocol is `http`.
    pub fn is_http(&self) -> bool {
        self.protocol == ListenerProtocol::Http
    }

    /// The settings for client connections, before Defaults apply.
    pub fn client_settings(&self) -> ClientSettings {
        ClientSettings {
            head_timeout: self.head_timeout.map(|time| time.0),
            idle_timeout: self.idle_timeout.map(|time| time.0),
            stream_idle_timeout: self.stream_idle_timeout.map(|time| time.0),
            request_timeout: self.request_timeout.map(|time| time.0),
            trusted_hops: self.trusted_hops,
            trusted_proxies: self.trusted_proxies.as_deref().map(NetworkSet::new),
            untrusted_headers: self.untrusted_forwarded_headers,
            sni_domains: SniDomains::new(&self.sni_domains).map(Arc::new),
            role: ClientRole::Edge,
            escaped_slashes: self.escaped_slashes,
            lenient_urls: self.lenient_urls,
            keepalive: self
                .connection_keepalive
                .as_ref()
                .map(|spec| spec.compile()),
        }
    }

    /// `None` if a reference is unresolved, and `Some(None)` without TLS.
    fn compile_tls(&self, context: &CompileContext<'_>) -> Option<Option<ListenerTls>> {
        let Some(tls) = &self.tls else {
            return Some(None);
        };
        let defaults = CompiledDefaults::from_outputs(context.outputs);
        let directory = defaults.inherited.acme_directory.as_ref();
        let previous = context.own_output::<Self>();
        let earlier = previous.as_ref().and_then(|it| it.tls.as_ref());
        tls.fields()
            .compile(self.is_http(), directory, context, earlier)
            .map(Some)
    }
}
