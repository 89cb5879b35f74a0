//! The clusters that a request may go to, with all that decides on an endpoint.
//!
//! Owns what is told of them. Never chooses.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ExplainedHeaders, ExplainedTls, HashInput, LiveState};
use crate::compiled::{
    Cluster, Endpoint, EndpointSource, Labels, Limits, Split, SplitTarget, SubsetFallback,
};
use crate::value::units::Time;

/// A cluster and its share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedTarget {
    /// The cluster.
    pub cluster: String,
    /// Its weight.
    pub weight: u32,
    /// The sum of all targets' weights.
    pub total_weight: u32,
    /// Which HTTP its endpoints are spoken to.
    #[serde(default)]
    pub http: crate::compiled::UpstreamHttp,
    /// How they are called by TLS; `None`: in plain text.
    #[serde(default)]
    pub tls: Option<ExplainedTls>,
    /// The version of the PROXY header that its connections begin with; `None`: none.
    #[serde(default)]
    pub proxy_protocol: Option<crate::compiled::ProxyProtocolVersion>,
    /// What the route's subset leads to; `None`: it wants none.
    #[serde(default)]
    pub subset: Option<String>,
    /// How an endpoint is chosen.
    pub balance: crate::compiled::Balance,
    /// The time for making a connection.
    pub connect_timeout: Time,
    /// After so many requests a connection is closed.
    #[serde(default)]
    pub max_requests_per_connection: Option<u32>,
    /// A connection that is so old takes no further request.
    #[serde(default)]
    pub max_connection_duration: Option<Time>,
    /// It is asked by PING so often whether it is still there, and has so long to answer.
    #[serde(default)]
    pub connection_keepalive: Option<(Time, Time)>,
    /// An idle connection is kept for so long.
    #[serde(default)]
    pub idle_timeout: Option<Time>,
    /// What at most may be in flight, from the whole node.
    #[serde(default)]
    pub limits: Option<Limits>,
    /// How tunnels are limited; `None` from a 0.1 node.
    #[serde(default)]
    pub tunnels: Option<crate::compiled::TunnelLimits>,
    /// How messages are treated; `None` from a 0.1 node, or if the listener is not HTTP.
    #[serde(default)]
    pub http_options: Option<crate::compiled::HttpOptions>,
    /// Of its fair share of the requests in flight, an endpoint takes no more than so many percent; `None`:
    /// however many its keys bring.
    #[serde(default)]
    pub hash_balance_factor: Option<u32>,
    /// A ring has at least so many points.
    #[serde(default)]
    pub minimum_ring_size: u32,
    /// What a level of endpoints bears, in percent of its healthy share.
    #[serde(default)]
    pub overprovisioning_factor: u32,
    /// Below this share of healthy endpoints, in percent, all are used.
    pub panic_threshold: u8,
    /// Whether that is so now.
    #[serde(default)]
    pub panic_mode: bool,
    /// How long endpoints take to come to their whole share; `None`: they have it at once.
    #[serde(default)]
    pub slow_start: Option<Time>,
    /// Whether endpoints in the node's own zone come first.
    #[serde(default)]
    pub prefer_zone: bool,
    /// How endpoints are probed; `None`: not at all.
    #[serde(default)]
    pub probe: Option<String>,
    /// What ejects endpoints; `None`: nothing does.
    #[serde(default)]
    pub outlier: Option<String>,
    /// What is changed of headers for this cluster.
    #[serde(default)]
    pub headers: ExplainedHeaders,
    /// The endpoints.
    pub endpoints: Vec<ExplainedEndpoint>,
    /// Where further endpoints are looked for.
    #[serde(default)]
    pub origins: Vec<String>,
    /// What was found there and is not used, and why.
    #[serde(default)]
    pub unused: Vec<String>,
    /// Where the hash leads; `None`: the cluster does not hash, or no proxy was asked.
    #[serde(default)]
    pub hashed_to: Option<HashedEndpoint>,
}

/// Where the hash of a request leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HashedEndpoint {
    /// To the endpoint of this address.
    Endpoint(String),
    /// No endpoint can be named, for this reason.
    WhyNot(String),
}

/// An endpoint and what the mesh thinks of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedEndpoint {
    /// Its address.
    pub address: String,
    /// Its weight.
    pub weight: u32,
    /// Its zone.
    pub zone: Option<String>,
    /// Its priority; 0 is the first choice.
    #[serde(default)]
    pub priority: u32,
    /// Its labels; empty: none.
    #[serde(default)]
    pub labels: String,
    /// Who told of it, if not the config.
    #[serde(default)]
    pub source: Option<String>,
    /// It is not in the subset that the route wants.
    #[serde(default)]
    pub outside_subset: bool,
    /// It gets no traffic until a probe first finds it healthy (`hold_new_endpoints`).
    #[serde(default)]
    pub held: bool,
    /// Its health.
    pub health: EndpointHealth,
}

/// What is known of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EndpointHealth {
    /// The merged opinion.
    pub verdict: Verdict,
    /// The nodes that call it unhealthy.
    pub unhealthy_by: Vec<String>,
    /// Why outlier detection of the node that answers has taken it out, and for how long yet.
    #[serde(default)]
    pub ejected: Option<ExplainedEjection>,
    /// What it gets of its weight on the node that answers while it starts slowly, in percent.
    #[serde(default)]
    pub slow_start_percent: Option<u8>,
    /// For how long yet the node that answers prefers others to it, because it could not be reached.
    #[serde(default)]
    pub connect_backoff: Option<Time>,
}

/// An ejection that is under way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedEjection {
    /// What for, such as `consecutive_5xx`.
    pub reason: String,
    /// The time until it may return.
    pub remaining: Time,
}

/// A merged opinion of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Nobody reported: it is used.
    #[default]
    Unknown,
    /// It is used.
    Healthy,
    /// It is not used, unless the cluster is below its panic threshold.
    Unhealthy,
}

impl ExplainedTarget {
    /// Whether none of its endpoints can be used. Where none is sound, any threshold of panic lets all be.
    pub(crate) fn is_unavailable(&self) -> bool {
        !self.endpoints.iter().any(|endpoint| {
            let health = &endpoint.health;
            let is_healthy = health.verdict != Verdict::Unhealthy && health.ejected.is_none();
            !endpoint.outside_subset && !endpoint.held && (is_healthy || self.panic_threshold > 0)
        })
    }
}

pub(crate) fn targets(
    split: &Split,
    request: Option<&HashInput<'_>>,
    live: &dyn LiveState,
) -> Vec<ExplainedTarget> {
    let target = |(target, weight): (&SplitTarget, u32)| {
        let cluster = &live.cluster(&target.cluster);
        let subset = target.subset.as_ref();
        let (text, chosen) = subset.map_or((None, None), |wanted| told_subset(cluster, wanted));
        let endpoint = |endpoint: &Endpoint| ExplainedEndpoint {
            address: endpoint.label(),
            weight: endpoint.weight,
            zone: endpoint.zone.as_deref().map(str::to_owned),
            priority: endpoint.priority,
            labels: endpoint.labels.to_string(),
            source: (endpoint.source != EndpointSource::Config)
                .then(|| endpoint.source.to_string()),
            outside_subset: chosen.is_some_and(|chosen| !chosen.is_subset_of(&endpoint.labels)),
            held: live.is_held(cluster, subset, endpoint),
            health: live.health(cluster, endpoint),
        };
        ExplainedTarget {
            subset: text,
            cluster: cluster.name.to_string(),
            weight,
            total_weight: split.total,
            http: cluster.http,
            tls: cluster.tls.as_deref().map(ExplainedTls::new),
            proxy_protocol: cluster.proxy_protocol,
            balance: cluster.balance,
            connect_timeout: Time(cluster.connect_timeout),
            max_requests_per_connection: cluster.connections.max_requests,
            max_connection_duration: cluster.connections.max_duration.map(Time),
            connection_keepalive: (cluster.connections.keepalive)
                .map(|it| (Time(it.interval), Time(it.timeout))),
            idle_timeout: Some(Time(cluster.idle_timeout)),
            limits: Some(cluster.limits),
            tunnels: Some(cluster.tunnels),
            http_options: request.map(|_| cluster.http_options),
            hash_balance_factor: cluster.hash_balance_factor,
            minimum_ring_size: cluster.minimum_ring_size,
            overprovisioning_factor: cluster.overprovisioning_factor,
            panic_threshold: cluster.panic_threshold,
            panic_mode: live.is_in_panic_mode(cluster, subset),
            slow_start: cluster.slow_start.map(|slow_start| Time(slow_start.window)),
            prefer_zone: cluster.prefer_zone,
            probe: cluster.probe.as_ref().map(ToString::to_string),
            outlier: cluster.outlier.as_ref().map(ToString::to_string),
            headers: ExplainedHeaders::new(&[("cluster", &cluster.headers)]),
            endpoints: cluster.endpoints.iter().map(endpoint).collect(),
            origins: live.discovery_targets(cluster),
            unused: live.unused(cluster),
            hashed_to: match cluster.balance.is_hashing() {
                true => live.hashed_endpoint(cluster, subset, request),
                false => None,
            },
        }
    };
    split.shares().map(target).collect()
}

/// What a subset leads to in this cluster, and the labels of those that are used; `None`: all are.
fn told_subset<'a>(
    cluster: &'a Cluster,
    wanted: &'a Labels,
) -> (Option<String>, Option<&'a Labels>) {
    let mut labels = cluster.endpoints.iter().map(|endpoint| &endpoint.labels);
    if labels.any(|labels| wanted.is_subset_of(labels)) {
        return (Some(format!("those with {wanted} are used")), Some(wanted));
    }
    let missing = format!("no endpoint has {wanted}");
    match cluster.subsets.as_ref().map(|subsets| &subsets.fallback) {
        None | Some(SubsetFallback::None) => (
            Some(format!("{missing}, and there is no fallback")),
            Some(wanted),
        ),
        Some(SubsetFallback::Any) => (Some(format!("{missing}: any is used")), None),
        Some(SubsetFallback::Default(labels)) => (
            Some(format!("{missing}: those with {labels} are used")),
            Some(labels),
        ),
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unknown => "unknown",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        })
    }
}
