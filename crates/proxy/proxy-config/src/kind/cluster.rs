//! The `Cluster` kind: a group of upstream endpoints and the policies for using them.

pub(crate) mod discovery;
pub(crate) mod dns_family;
pub(crate) mod endpoint;
pub(crate) mod implicit;
pub(crate) mod instance;
pub(crate) mod offer;
mod validate;

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind};
use crate::kind::context::CompileContext;
use crate::kind::defaults::CompiledDefaults;
use crate::kind::dependency::Dependency;
use crate::kind::resource::Metadata;
use crate::kind::secret::{header_dependencies, secret_dependency};
use crate::policy::balance::{Balance, SlowStart, SlowStartSpec};
use crate::policy::connections::{Connections, ConnectionsSpec};
use crate::policy::headers::{HeaderChanges, HeadersSpec};
use crate::policy::health_check::{CheckedCluster, HealthCheck, HealthCheckSpec};
use crate::policy::http2::{Http2Options, Http2Spec};
use crate::policy::limits::{DEFAULT_LIMIT, Limits, LimitsSpec, TunnelLimits};
use crate::policy::outlier::{OutlierDetection, OutlierSpec};
use crate::policy::proxy_protocol::ProxyProtocolVersion;
use crate::policy::subset::{Subsets, SubsetsSpec};
use crate::policy::tls::upstream::{ClusterTls, ClusterTlsSpec};
use crate::policy::upstream_http::{HttpOptions, UpstreamHttp};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::name::{Name, Reference, ResourceName};
use crate::value::units::{Size, Time};
use dns_family::DnsFamily;
use endpoint::{Endpoint, EndpointLookup, EndpointSpec};
use instance::ServiceTarget;
use offer::PortSelector;

// Envoy's defaults.
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const DEFAULT_RING_SIZE: u32 = 1024;
const DEFAULT_OVERPROVISIONING: u32 = 140;

/// A group of upstream endpoints and the settings for using them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterSpec {
    /// The static endpoints: `ip:port`; `host:port` for the A and AAAA records of a host;
    /// `srv:_service._tcp.domain` for the targets, ports, priorities and weights of SRV records; or
    /// `unix:/path` for a socket on the node. A socket may be a different server on each node, so
    /// each node checks its health separately. The long form adds weight, zone, priority and
    /// labels. Required unless `service` is set.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<EndpointSpec>,
    /// Which addresses of each host name or SRV target in `endpoints` are used.
    ///
    /// Default: `all`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dns_family: DnsFamily,
    /// Also uses the endpoints registered for this service, under the store keys
    /// `/skein/endpoints/NAMESPACE/SERVICE/ID`. Write `namespace/service` for a service in another
    /// namespace.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Reference>,
    /// The upstream HTTP version, independent of the client's.
    ///
    /// Default: `h1`. Without `tls`, gRPC calls use `h2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<UpstreamHttp>,
    /// For `http: h2` and `auto`: the stream limit and flow-control windows.
    ///
    /// Default: `{}`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http2: Http2Spec,
    /// Over HTTP/1.1, keeps the case of header names in both directions, for peers that compare
    /// them case-sensitively. Names that Skein adds, or that arrive over HTTP/2, are written
    /// `Like-This`. Trailers stay in lower case. If `false`, all names are sent in lower case.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub preserve_header_case: bool,
    /// Forwards the `Expect` header, so that the client gets the endpoint's `100 Continue` or its
    /// rejection and never uploads a rejected body. If `false`, Skein sends `100 Continue` itself
    /// once it is connected.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forward_expect: bool,
    /// The maximum size of a response head, 1KiB to 1MiB. A larger one becomes a 502 and is not
    /// retried.
    ///
    /// Default: `64KiB`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_response_head_size: Option<Size>,
    /// The maximum number of header fields in a response, 1 to 10000. A response with more becomes
    /// a 502 and is not retried.
    ///
    /// Default: `1000`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_response_headers: Option<u32>,
    /// The load balancing policy.
    ///
    /// Default: `least_request`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub balance: Balance,
    /// The active health check. Three nodes check each endpoint and share the result with the mesh.
    /// If the cluster has `nodes`, or with `fail_closed`, each node checks for itself.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<Box<HealthCheckSpec>>,
    /// TLS to the endpoints, also used by health checks.
    ///
    /// Default: plaintext.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Box<ClusterTlsSpec>>,
    /// Starts each connection with a PROXY protocol header of this version, before TLS, that
    /// carries the client's address. A connection is then reused only for the same client, so this
    /// requires `http: h1`. Health checks send a header for their own connection.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_protocol: Option<ProxyProtocolVersion>,
    /// Circuit breaker limits, per node.
    ///
    /// Default: `{}`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: LimitsSpec,
    /// The timeout for establishing a connection. After a failed connect, the endpoint is skipped
    /// for one second if there are others.
    ///
    /// Default: `connect_timeout` of Defaults (`5s`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect_timeout: Option<Time>,
    /// A pooled connection that has been idle this long is not reused, nor is one that is about to
    /// reach the timeout in the endpoint's `Keep-Alive` header.
    ///
    /// Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Time>,
    /// Connection lifetime and keepalive.
    ///
    /// Default: `{}`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub connections: ConnectionsSpec,
    /// When fewer than this percentage of the endpoints are healthy, all endpoints are used. With
    /// 1, that happens only when no endpoint is healthy. 0 disables panic mode.
    ///
    /// Default: `1`, or `0` with `probe.fail_closed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub panic_threshold: Option<u8>,
    /// For `ring_hash`: the minimum number of points on the ring, 1 to 1048576. More points spread
    /// the load more evenly, but cost memory and time whenever the endpoints change.
    ///
    /// Default: `1024`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum_ring_size: Option<u32>,
    /// For `ring_hash`, `maglev` and `ip_hash`: an endpoint's maximum share of the requests in
    /// flight, as a percentage of its fair share, 100 to 10000. The excess goes to the next
    /// endpoint in the table. Each worker counts its own requests.
    ///
    /// Default: unbounded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_balance_factor: Option<u32>,
    /// For `round_robin` and `least_request`: ramps up the traffic to new and recovered endpoints.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_start: Option<SlowStartSpec>,
    /// Outlier detection: temporarily ejects endpoints that return errors.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlier: Option<Box<OutlierSpec>>,
    /// Divides the endpoints by label, for routes that select a `subset`.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subsets: Option<SubsetsSpec>,
    /// Prefers endpoints in the node's zone, as if the others had a lower priority.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prefer_zone: bool,
    /// A priority level, or the node's zone, keeps all traffic while its healthy share times this
    /// factor is at least 100 percent. The shortfall spills over to the next level. In percent, 100
    /// to 1000.
    ///
    /// Default: `140`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overprovisioning_factor: Option<u32>,
    /// Header mutations for this cluster, applied after the route's.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: HeadersSpec,
    /// The other namespaces whose writers may route to the Cluster, and so use its credentials. An
    /// administrator's config needs no entry.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub edge_namespaces: Vec<Name>,
    /// The namespaces whose routes to the Cluster fail. Skein adds one that is removed from
    /// `edge_namespaces` while in use, and keeps it until it is listed there again.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withdrawn_namespaces: Vec<Name>,
}

impl ResourceKind for ClusterSpec {
    const KIND: Kind = Kind::Cluster;
    type Compiled = Cluster;

    fn validate(&self, _: &Metadata, at: Validator<'_>) {
        // The placeholder of a deleted Cluster has only its withdrawals.
        at.field("endpoints").reject_if(
            self.endpoints.is_empty()
                && self.service.is_none()
                && self.withdrawn_namespaces.is_empty(),
            "the cluster has no endpoints; add an ip:port or host:port, or set `service`",
        );
        self.validate_settings(at);
    }

    fn references(&self, namespace: &Arc<str>) -> Vec<Dependency<'_>> {
        let secrets = self.tls.iter().flat_map(|tls| tls.secrets());
        secrets
            .map(|secret| secret_dependency(secret, namespace))
            .chain(header_dependencies(
                self.headers.secrets("headers"),
                namespace,
            ))
            .collect()
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<Cluster> {
        let Self {
            ref endpoints,
            dns_family,
            ref service,
            http: _,
            ref http2,
            preserve_header_case,
            forward_expect,
            max_response_head_size,
            max_response_headers,
            balance,
            probe: _,
            tls: _,
            proxy_protocol,
            ref limits,
            connect_timeout,
            idle_timeout,
            ref connections,
            panic_threshold,
            minimum_ring_size,
            hash_balance_factor,
            ref slow_start,
            ref outlier,
            ref subsets,
            prefer_zone,
            overprovisioning_factor,
            ref headers,
            edge_namespaces: _,
            withdrawn_namespaces: _,
        } = *self;
        let name = context.resource.name();
        let inherited = &CompiledDefaults::from_outputs(context.outputs).inherited;
        let (tls, probe) = self.compile_tls_and_health_check(context)?;
        let (limits, tunnels) = limits.compile(DEFAULT_LIMIT);
        let http_options = HttpOptions {
            preserve_header_case,
            forward_expect,
            ..HttpOptions::default()
        };
        Some(Cluster {
            key: format!("{}/{}", name.namespace, name.name).into(),
            endpoints: endpoints.iter().filter_map(EndpointSpec::compile).collect(),
            lookups: EndpointLookup::all(service.as_ref(), endpoints, dns_family, &name.namespace),
            name,
            service: None,
            port: None,
            http: self.http(),
            grpc_http: self.grpc_http(),
            http2: http2.compile_for_cluster(),
            http_options: http_options
                .with_head_limits(max_response_head_size, max_response_headers),
            balance,
            probe,
            tls,
            proxy_protocol,
            limits,
            tunnels,
            connect_timeout: connect_timeout.map_or(inherited.connect_timeout, |time| time.0),
            idle_timeout: idle_timeout.map_or(DEFAULT_IDLE_TIMEOUT, |time| time.0),
            connections: connections.compile(),
            panic_threshold: panic_threshold.unwrap_or_else(|| self.default_panic_threshold()),
            minimum_ring_size: minimum_ring_size.unwrap_or(DEFAULT_RING_SIZE),
            hash_balance_factor,
            slow_start: slow_start.as_ref().map(SlowStartSpec::compile),
            subsets: subsets.as_ref().map(SubsetsSpec::compile),
            outlier: outlier.as_deref().map(OutlierSpec::compile),
            prefer_zone,
            overprovisioning_factor: overprovisioning_factor.unwrap_or(DEFAULT_OVERPROVISIONING),
            headers: headers.compile(context)?,
        })
    }
}

impl ClusterSpec {
    /// Checks everything except that the cluster has a source of endpoints.
    pub(crate) fn validate_settings(&self, at: Validator<'_>) {
        validate::validate_cluster(self, at);
    }

    pub(crate) fn http(&self) -> UpstreamHttp {
        self.http.unwrap_or_default()
    }

    /// gRPC needs HTTP/2, which a connection without TLS or a PROXY header can simply start with.
    fn grpc_http(&self) -> UpstreamHttp {
        let is_plain = self.tls.is_none() && self.proxy_protocol.is_none();
        match self.http {
            None if is_plain => UpstreamHttp::H2,
            _ => self.http(),
        }
    }

    /// Compiles the two fields that can embed Secrets; `None` if one is missing.
    fn compile_tls_and_health_check(
        &self,
        context: &CompileContext<'_>,
    ) -> Option<(Option<Arc<ClusterTls>>, Option<HealthCheck>)> {
        let tls = match &self.tls {
            Some(spec) => Some(Arc::new(spec.compile(self.http(), context)?)),
            None => None,
        };
        let Some(spec) = &self.probe else {
            return Some((tls, None));
        };
        let cluster = CheckedCluster {
            http: self.http(),
            tls_spec: self.tls.as_deref(),
            tls: tls.clone(),
            proxy_protocol: self.proxy_protocol,
            is_shared: context.resource.nodes().is_none(),
        };
        Some((tls, Some(spec.compile(cluster, context)?)))
    }

    fn default_panic_threshold(&self) -> u8 {
        match &self.probe {
            Some(probe) if probe.fail_closed => 0,
            _ => Cluster::PANIC_WHEN_NONE_HEALTHY,
        }
    }

    pub(crate) fn has_unix_socket(&self) -> bool {
        self.endpoints
            .iter()
            .any(|endpoint| endpoint.address().socket().is_some())
    }
}

/// A compiled cluster: upstream endpoints and the settings for using them.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// The cluster's name.
    pub name: ResourceName,
    /// `namespace/name`, even in the default namespace. Identifies the cluster in health reports
    /// and metrics.
    pub key: Arc<str>,
    /// Set for the outbound cluster of a Service, whose endpoints are all instances.
    pub service: Option<ServiceTarget>,
    /// Set for both clusters of a Service's port, which use only the instances that offer it.
    pub port: Option<PortSelector>,
    /// The static endpoints in config order, followed by the discovered ones.
    pub endpoints: Arc<[Endpoint]>,
    /// Where further endpoints are discovered.
    pub lookups: Box<[EndpointLookup]>,
    /// The upstream HTTP version.
    pub http: UpstreamHttp,
    /// The version for gRPC calls.
    pub grpc_http: UpstreamHttp,
    /// Settings for HTTP/2 connections.
    pub http2: Http2Options,
    /// Options for upstream HTTP messages.
    pub http_options: HttpOptions,
    /// The load balancing policy.
    pub balance: Balance,
    /// The active health check, if any.
    pub probe: Option<HealthCheck>,
    /// Upstream TLS, if enabled.
    pub tls: Option<Arc<ClusterTls>>,
    /// The version of the PROXY protocol header to send, if any.
    pub proxy_protocol: Option<ProxyProtocolVersion>,
    /// Circuit breaker limits, per node.
    pub limits: Limits,
    /// Limits for upgraded connections and CONNECT tunnels.
    pub tunnels: TunnelLimits,
    /// The timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// How long a pooled connection may stay unused.
    pub idle_timeout: Duration,
    /// Connection lifetime and keepalive.
    pub connections: Connections,
    /// When fewer than this percentage of the endpoints are healthy, all are used; 0 disables panic
    /// mode.
    pub panic_threshold: u8,
    /// The minimum number of points on a hash ring.
    pub minimum_ring_size: u32,
    /// Bounded-load hashing: an endpoint's maximum share of the requests in flight, as a percentage
    /// of its fair share. `None` means unbounded.
    pub hash_balance_factor: Option<u32>,
    /// Slow start for new and recovered endpoints, if enabled.
    pub slow_start: Option<SlowStart>,
    /// Subset load balancing, if enabled.
    pub subsets: Option<Subsets>,
    /// Outlier detection, if enabled.
    pub outlier: Option<OutlierDetection>,
    /// Whether endpoints in the node's zone are preferred.
    pub prefer_zone: bool,
    /// Multiplies the healthy share of a priority level, in percent: with 140, a level keeps all
    /// traffic until fewer than 72 percent of its endpoints are healthy.
    pub overprovisioning_factor: u32,
    /// Header mutations, applied after the route's.
    pub headers: HeaderChanges,
}

impl Cluster {
    /// The `panic_threshold` that one healthy endpoint meets, whatever its priority and however
    /// many others there are.
    pub const PANIC_WHEN_NONE_HEALTHY: u8 = 1;

    /// The upstream HTTP version of one request.
    #[inline]
    pub fn http_for(&self, is_grpc: bool) -> UpstreamHttp {
        if is_grpc { self.grpc_http } else { self.http }
    }

    /// Whether only endpoints that are known to be healthy get traffic.
    pub fn fails_closed(&self) -> bool {
        self.probe.as_ref().is_some_and(|probe| probe.fail_closed)
    }

    /// Whether the sessions of an endpoint that turns unhealthy are closed.
    pub fn closes_sessions(&self) -> bool {
        self.probe
            .as_ref()
            .is_some_and(|probe| probe.close_sessions)
    }
}
