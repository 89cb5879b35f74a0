//! The types that the proxy runs: immutable, fully resolved and cheap to share.
//!
//! Every reference is an `Arc`, so two revisions share whatever did not change. This module only
//! re-exports; each type is defined next to its spec.

pub use crate::kind::cluster::Cluster;
pub use crate::kind::cluster::dns_family::{AddressCounts, DnsFamily};
pub use crate::kind::cluster::endpoint::{
    DiscoveryTarget, Endpoint, EndpointLookup, EndpointSource,
};
pub use crate::kind::cluster::instance::{
    Instance, InstanceDetails, LocalPort, ServiceProtocol, ServiceTarget, default_instance_name,
    is_workload_ip, numbered_instance_name, sole_offer, workload_ip,
};
pub use crate::kind::cluster::offer::{Offer, PortSelector};
pub use crate::kind::defaults::Defaults;
pub use crate::kind::listener::clients::{ClientSettings, ClientTimeouts, HeadSize};
pub use crate::kind::listener::passthrough::{ClientHelloInfo, TlsRoute, TlsRoutes};
pub use crate::kind::listener::{
    Http3Options, HttpListener, Listener, Protocol, TcpListener, TlsPassthrough, UdpListener,
};
pub use crate::kind::plugin::Plugin;
pub use crate::kind::service::caller::{Caller, EDGE};
pub use crate::kind::service::keys::KeysHome;
pub use crate::kind::service::port::{PortRef, ServicePort};
pub use crate::kind::service::static_instance::StaticInstance;
pub use crate::kind::service::user::UnixUser;
pub use crate::kind::service::{ProbeMode, Service};
pub use crate::kind::split::{Split, SplitTarget};
pub use crate::kind::virtual_host::action::{Action, FilesAction};
pub use crate::kind::virtual_host::limits::RouteLimits;
pub use crate::kind::virtual_host::mirror::Mirror;
pub use crate::kind::virtual_host::route::Route;
pub use crate::kind::virtual_host::router::{RouteMatch, Router};
pub use crate::pipeline::clusters::{ClusterChange, Clusters};
pub use crate::pipeline::compile::CompiledConfig;
pub use crate::pipeline::compile::managed::{
    ManagedCertificate, managed_certificates, staged_certificates,
};
pub use crate::pipeline::filters::{Filters, FiltersChange};
pub use crate::pipeline::services::{ServiceChange, Services};
pub use crate::policy::add_slash::AddSlash;
pub use crate::policy::balance::{Balance, SlowStart};
pub use crate::policy::buffering::Buffering;
pub use crate::policy::client_connections::ClientConnections;
pub use crate::policy::connections::{ConnectionKeepalive, Connections, TcpKeepalive};
pub use crate::policy::direct_response::DirectResponse;
pub use crate::policy::edition::Edition;
pub use crate::policy::error_pages::template::PageTemplate;
pub use crate::policy::error_pages::{ErrorPage, ErrorPages};
pub use crate::policy::files::{Candidate, FileScope, Files, Maintenance, Via};
pub use crate::policy::forwarded::{
    ForwardingPolicy, ORIGIN_HEADERS, UntrustedHeaders, is_forwarded_header, resembles,
};
pub use crate::policy::grant::{is_machine_local, socket_addresses};
pub use crate::policy::hash::{CookieAttribute, HashOn, HashPolicy, NewCookie};
pub use crate::policy::headers::template::{HeaderTemplate, Variable};
pub use crate::policy::headers::{HeaderChange, HeaderChanges};
pub use crate::policy::health_check::steps::ProbeStep;
pub use crate::policy::health_check::{HealthCheck, HealthCheckKind};
pub use crate::policy::http2::Http2Options;
pub use crate::policy::limits::{DefaultedLimits, Limits, TunnelLimits};
pub use crate::policy::outlier::{FailurePercentage, OutlierDetection, SuccessRate};
pub use crate::policy::proxy_protocol::{ProxyProtocol, ProxyProtocolPolicy, ProxyProtocolVersion};
pub use crate::policy::redirect::{Redirect, RequestUrl};
pub use crate::policy::retry::compiled::{
    BackOff, GrpcStatuses, PolicySource, RetriableResponses, RetryDecision, RetryOn, RetryPolicy,
};
pub use crate::policy::rewrite::response::{Origins, ResponseRewrite};
pub use crate::policy::rewrite::substitution::RewriteError;
pub use crate::policy::rewrite::{HostChange, PathChange, Rewrite};
pub use crate::policy::sni_domains::SniDomains;
pub use crate::policy::subset::{SubsetFallback, Subsets};
pub use crate::policy::telemetry::{SamplingSpec, Telemetry};
pub use crate::policy::tls::acme_dns::AcmeDns;
pub use crate::policy::tls::downstream::{ClientCertificate, ForwardedClientCert, ListenerTls};
pub use crate::policy::tls::managed::{
    AcmeIssuer, CertificateId, ChallengeType, ExternalAccount, INTERNAL_ISSUER, Issuer, IssuerKind,
    ListenerIssuer,
};
pub use crate::policy::tls::upstream::ClusterTls;
pub use crate::policy::tls::{CaSource, CertificateSource, TlsVersion};
pub use crate::policy::tracing::{
    ATTRIBUTE_BYTES_MAX, ExportProtocol, Propagation, SpanExport, Tracing,
};
pub use crate::policy::upgrade::Upgrades;
pub use crate::policy::upstream_http::{HttpOptions, UpstreamHttp};
pub use crate::value::labels::Labels;
pub use crate::value::name::ResourceName;
pub use crate::value::path::{EscapedSlashes, UrlRules};
pub use crate::value::percent::Percent;
pub use crate::value::selector::TargetNode;
pub use crate::value::service_host::{
    InstanceHost, SERVICE_DOMAIN, is_dns_label, is_service_domain, parse_server_name,
    service_of_host,
};
