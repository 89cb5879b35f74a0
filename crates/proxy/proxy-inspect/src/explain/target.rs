//! The cluster and endpoint sections of an explanation.

use proxy_config::Time;
use proxy_config::compiled::{
    Balance, Cluster, DefaultedLimits, Endpoint, EndpointSource, Http2Options, HttpOptions, Labels,
    Limits, ProxyProtocolVersion, Split, SubsetFallback, TunnelLimits, UpstreamHttp,
};
use serde::{Deserialize, Serialize};

use super::headers::ExplainedHeaders;
use super::http2::{custom_options, keepalive_times};
use super::live::{EndpointHealth, HashInput, HashedEndpoint, LiveState, Verdict};
use super::tls::ExplainedTls;

/// A target cluster with its weight and effective settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedTarget {
    /// The cluster.
    pub cluster: String,
    /// The Service, if the cluster holds its instances. They are reached over mutual TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The target's weight.
    pub weight: u32,
    /// The sum of all targets' weights.
    pub total_weight: u32,
    /// The upstream HTTP version.
    #[serde(default)]
    pub http: UpstreamHttp,
    /// Upstream TLS; `None` for plaintext, and for a Service.
    #[serde(default)]
    pub tls: Option<ExplainedTls>,
    /// The version of the PROXY protocol header that is sent, if any.
    #[serde(default)]
    pub proxy_protocol: Option<ProxyProtocolVersion>,
    /// How the route's subset is resolved; `None` if the route selects none.
    #[serde(default)]
    pub subset: Option<String>,
    /// The load balancing policy.
    pub balance: Balance,
    /// The timeout for establishing a connection.
    pub connect_timeout: Time,
    /// The number of requests after which a connection is closed.
    #[serde(default)]
    pub max_requests_per_connection: Option<u32>,
    /// The age after which a connection gets no new requests.
    #[serde(default)]
    pub max_connection_duration: Option<Time>,
    /// The HTTP/2 settings, unless they are the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http2: Option<Http2Options>,
    /// The interval and timeout of HTTP/2 PING keepalive.
    #[serde(default)]
    pub connection_keepalive: Option<(Time, Time)>,
    /// How long an idle connection stays in the pool.
    #[serde(default)]
    pub idle_timeout: Option<Time>,
    /// Circuit breaker limits, per node.
    #[serde(default)]
    pub limits: Option<Limits>,
    /// How tunnels are limited; `None` from a 0.1 node.
    #[serde(default)]
    pub tunnels: Option<TunnelLimits>,
    /// How messages are treated; `None` from a 0.1 node, or if the listener is not HTTP.
    #[serde(default)]
    pub http_options: Option<HttpOptions>,
    /// An endpoint's maximum share of the requests in flight, as a percentage of its fair share;
    /// `None` means unbounded.
    #[serde(default)]
    pub hash_balance_factor: Option<u32>,
    /// The minimum number of points on a hash ring.
    #[serde(default)]
    pub minimum_ring_size: u32,
    /// The overprovisioning factor, in percent.
    #[serde(default)]
    pub overprovisioning_factor: u32,
    /// When fewer than this percentage of the endpoints are healthy, all are used.
    pub panic_threshold: u8,
    /// Whether the cluster is below its panic threshold now.
    pub panic_mode: bool,
    /// The slow start window, if enabled.
    #[serde(default)]
    pub slow_start: Option<Time>,
    /// Whether endpoints in the node's zone are preferred.
    #[serde(default)]
    pub prefer_zone: bool,
    /// The active health check, if any.
    #[serde(default)]
    pub probe: Option<String>,
    /// The outlier detection rules, if any.
    #[serde(default)]
    pub outlier: Option<String>,
    /// The cluster's header mutations.
    #[serde(default)]
    pub headers: ExplainedHeaders,
    /// The endpoints.
    pub endpoints: Vec<ExplainedEndpoint>,
    /// Where further endpoints are discovered.
    #[serde(default)]
    pub origins: Vec<String>,
    /// Discovered endpoints that are not used, each with the reason.
    #[serde(default)]
    pub unused: Vec<String>,
    /// The endpoint that the hash selects; `None` if the cluster does not hash or no running proxy
    /// was queried.
    #[serde(default)]
    pub hashed_to: Option<HashedEndpoint>,
}

impl ExplainedTarget {
    /// Whether no endpoint is usable. If none is healthy, any panic threshold above 0 makes all
    /// usable.
    pub(crate) fn is_unavailable(&self) -> bool {
        !self.endpoints.iter().any(|endpoint| {
            let health = &endpoint.health;
            let is_healthy = health.verdict != Verdict::Unhealthy && health.ejected.is_none();
            !endpoint.outside_subset && !endpoint.held && (is_healthy || self.panic_threshold > 0)
        })
    }
}

/// An endpoint and its health.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedEndpoint {
    /// The address or socket path.
    pub address: String,
    /// The relative weight.
    pub weight: u32,
    /// The zone, if any.
    pub zone: Option<String>,
    /// The priority level; 0 is preferred.
    #[serde(default)]
    pub priority: u32,
    /// The labels, as `name=value` pairs.
    #[serde(default)]
    pub labels: String,
    /// How the endpoint was discovered; `None` for a static one.
    #[serde(default)]
    pub source: Option<String>,
    /// Whether the endpoint is outside the route's subset.
    pub outside_subset: bool,
    /// Whether the endpoint gets no traffic until a health check first passes
    /// (`hold_new_endpoints`).
    #[serde(default)]
    pub held: bool,
    /// The endpoint's health.
    pub health: EndpointHealth,
}

pub(super) fn explain_targets(
    split: &Split,
    request: Option<&HashInput<'_>>,
    live: &dyn LiveState,
) -> Vec<ExplainedTarget> {
    let targets = split.shares().map(|(target, weight)| ExplainedTarget {
        weight,
        total_weight: split.total,
        ..explain_cluster(
            &live.cluster(&target.cluster),
            target.subset.as_ref(),
            request,
            live,
        )
    });
    targets.collect()
}

/// The limits without what their JSON form omits, so that an explanation equals its decoded copy.
fn as_in_json(limits: Limits) -> Limits {
    Limits {
        defaulted: DefaultedLimits::default(),
        ..limits
    }
}

/// Everything about a target except its weights.
fn explain_cluster(
    cluster: &Cluster,
    subset: Option<&Labels>,
    request: Option<&HashInput<'_>>,
    live: &dyn LiveState,
) -> ExplainedTarget {
    let Cluster {
        name,
        key: _,
        port: _,
        service,
        endpoints,
        lookups: _,
        http,
        grpc_http: _,
        http2,
        http_options,
        balance,
        probe,
        tls,
        proxy_protocol,
        limits,
        tunnels,
        connect_timeout,
        idle_timeout,
        connections,
        panic_threshold,
        minimum_ring_size,
        hash_balance_factor,
        slow_start,
        subsets: _,
        outlier,
        prefer_zone,
        overprovisioning_factor,
        headers,
    } = cluster;
    let (description, selected) = subset.map_or((None, None), |it| resolve_subset(cluster, it));
    let explain = |endpoint| explain_endpoint(endpoint, cluster, subset, selected, live);
    let hashed_to = balance
        .is_hashing()
        .then(|| live.hashed_endpoint(cluster, subset, request));
    ExplainedTarget {
        cluster: name.to_string(),
        service: service.as_ref().map(|service| service.name.to_string()),
        weight: 1,
        total_weight: 1,
        http: *http,
        tls: tls.as_deref().map(ExplainedTls::new),
        proxy_protocol: *proxy_protocol,
        subset: description,
        balance: *balance,
        connect_timeout: Time(*connect_timeout),
        max_requests_per_connection: connections.max_requests,
        max_connection_duration: connections.max_duration.map(Time),
        http2: custom_options(*http2, Http2Options::cluster_default()),
        connection_keepalive: connections.keepalive.map(keepalive_times),
        idle_timeout: Some(Time(*idle_timeout)),
        limits: Some(as_in_json(*limits)),
        tunnels: Some(*tunnels),
        http_options: request.map(|_| *http_options),
        hash_balance_factor: *hash_balance_factor,
        minimum_ring_size: *minimum_ring_size,
        overprovisioning_factor: *overprovisioning_factor,
        panic_threshold: *panic_threshold,
        panic_mode: live.is_in_panic_mode(cluster, subset),
        slow_start: slow_start.map(|slow_start| Time(slow_start.window)),
        prefer_zone: *prefer_zone,
        probe: probe.as_ref().map(ToString::to_string),
        outlier: outlier.as_ref().map(ToString::to_string),
        headers: ExplainedHeaders::new(&[("cluster", headers)]),
        endpoints: endpoints.iter().map(explain).collect(),
        origins: live.discovery_targets(cluster),
        unused: live.unused(cluster),
        hashed_to: hashed_to.flatten(),
    }
}

/// `subset` is what the route asks for, and `selected` is what that resolves to after any fallback.
fn explain_endpoint(
    endpoint: &Endpoint,
    cluster: &Cluster,
    subset: Option<&Labels>,
    selected: Option<&Labels>,
    live: &dyn LiveState,
) -> ExplainedEndpoint {
    let Endpoint {
        address: _,
        socket: _,
        weight,
        zone,
        priority,
        labels,
        hostname: _,
        source,
        instance: _,
    } = endpoint;
    ExplainedEndpoint {
        address: endpoint.label(),
        weight: *weight,
        zone: zone.as_deref().map(str::to_owned),
        priority: *priority,
        labels: labels.to_string(),
        source: (*source != EndpointSource::Config).then(|| source.to_string()),
        outside_subset: selected.is_some_and(|selected| !selected.is_subset_of(labels)),
        held: live.is_held(cluster, subset, endpoint),
        health: live.health(cluster, endpoint),
    }
}

/// Describes how a subset resolves in this cluster, and returns the labels that select the
/// endpoints (`None` selects all).
fn resolve_subset<'a>(
    cluster: &'a Cluster,
    wanted: &'a Labels,
) -> (Option<String>, Option<&'a Labels>) {
    let mut labels = cluster.endpoints.iter().map(|endpoint| &endpoint.labels);
    if labels.any(|labels| wanted.is_subset_of(labels)) {
        return (Some(format!("using endpoints with {wanted}")), Some(wanted));
    }
    let missing = format!("no endpoint has {wanted}");
    match cluster.subsets.as_ref().map(|subsets| &subsets.fallback) {
        None | Some(SubsetFallback::None) => (
            Some(format!("{missing}, and there is no fallback")),
            Some(wanted),
        ),
        Some(SubsetFallback::Any) => (
            Some(format!("{missing}: falling back to all endpoints")),
            None,
        ),
        Some(SubsetFallback::Default(labels)) => (
            Some(format!(
                "{missing}: falling back to endpoints with {labels}"
            )),
            Some(labels),
        ),
    }
}
