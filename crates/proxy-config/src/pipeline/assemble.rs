//! One well-formed resource to its compiled shape, with what it refers to at hand.
//!
//! Owns the defaults. Never decides whether a resource may be in force: that is `link`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;

use crate::compiled::{
    Cluster, Defaults, DiscoveryTarget, Endpoint, EndpointLookup, EndpointSource, HashOn,
    HashPolicy, HeaderChanges, HealthCheck, Limits, NewCookie, PolicySource, ProxyProtocolPolicy,
    ResourceName, RetryPolicy, Rewrite, Route, RouteLimits, SlowStart, Split, SplitTarget,
    Upgrades,
};
use crate::kind::virtual_host::router::VirtualHost;
use crate::pipeline::link::Shared;
use crate::pipeline::set::ConfigSet;
use crate::resource::{
    ClusterSpec, DefaultsSpec, EndpointSpec, HashSpec, HeadersSpec, LimitsSpec, ProxyProtocolSpec,
    Resource, RouteSpec, SlowStartSpec, Targets, VirtualHostSpec,
};
use crate::value::Reference;
use crate::value::units::Time;

pub(crate) use crate::kind::listener::passthrough::compile::tls_routes;
pub(crate) use crate::policy::connections::compile::clients;
pub(crate) use crate::policy::headers::compile::header_changes;
use crate::policy::retry::compile::retry;
pub(crate) use crate::policy::subset::compile::labels;
use crate::policy::tls::compile::Secrets;

/// Envoy's, as are all that have no word of reason.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const PANIC_THRESHOLD: u8 = 50;
const RING_SIZE: u32 = 1024;
const AGGRESSION: u32 = 1;
const MIN_WEIGHT_PERCENT: u8 = 10;
const OVERPROVISIONING: u32 = 140;
const CONNECTIONS: u32 = 1024;
const PENDING: u32 = 1024;
const REQUESTS: u32 = 1024;
const RETRIES: u32 = 3;
/// Envoy has this budget only on request; without it, retries storm.
const RETRY_BUDGET: u8 = 20;

/// The settings that other resources take in when they are built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Base {
    pub(crate) route_timeout: Option<Duration>,
    pub(crate) is_route_timeout_set: bool,
    pub(crate) max_request_body: Option<u64>,
    pub(crate) retry: Arc<RetryPolicy>,
    pub(crate) connect_timeout: Duration,
}

impl Base {
    pub(crate) fn new(spec: Option<&DefaultsSpec>) -> Self {
        let route_timeout = spec.and_then(|spec| spec.route_timeout);
        let connect_timeout = spec.and_then(|spec| spec.connect_timeout);
        let given = spec.and_then(|spec| spec.retry.as_ref());
        Self {
            route_timeout: limit(route_timeout, ROUTE_TIMEOUT),
            is_route_timeout_set: route_timeout.is_some(),
            max_request_body: spec
                .and_then(|spec| spec.max_request_body)
                .map(|size| size.0)
                .filter(|most| *most > 0),
            retry: Arc::new(given.map_or(RetryPolicy::BUILT_IN, |spec| {
                retry(spec, PolicySource::Defaults)
            })),
            connect_timeout: time(connect_timeout, CONNECT_TIMEOUT),
        }
    }
}

pub(crate) fn time(given: Option<Time>, default: Duration) -> Duration {
    given.map_or(default, |time| time.0)
}

/// A timeout of which `0s` means none.
fn limit(given: Option<Time>, default: Duration) -> Option<Duration> {
    Some(time(given, default)).filter(|time| !time.is_zero())
}

pub(crate) fn defaults(spec: &DefaultsSpec) -> Defaults {
    let base = Defaults::default();
    let size = spec
        .max_head_size
        .and_then(|size| usize::try_from(size.0).ok());
    Defaults {
        trusted_hops: spec.trusted_hops.unwrap_or(base.trusted_hops),
        access_log: spec.access_log.unwrap_or(base.access_log),
        escaped_slashes: spec.escaped_slashes.unwrap_or(base.escaped_slashes),
        lenient_urls: spec.lenient_urls.unwrap_or(base.lenient_urls),
        max_head_bytes: size.unwrap_or(base.max_head_bytes),
        head_timeout: time(spec.head_timeout, base.head_timeout),
        idle_timeout: time(spec.idle_timeout, base.idle_timeout),
        stream_idle_timeout: time(spec.stream_idle_timeout, base.stream_idle_timeout),
        request_timeout: time(spec.request_timeout, base.request_timeout),
        drain_timeout: time(spec.drain_timeout, base.drain_timeout),
    }
}

/// `None` if a Secret is missing.
pub(crate) fn cluster(
    resource: &Resource,
    spec: &ClusterSpec,
    base: &Base,
    secrets: &ConfigSet,
) -> Option<Cluster> {
    let secrets = Secrets {
        all: secrets,
        namespace: resource.namespace(),
    };
    let tls = match &spec.tls {
        Some(tls) => Some(Arc::new(crate::policy::tls::compile::cluster(
            tls, spec.http, secrets,
        )?)),
        None => None,
    };
    let name = resource.name();
    let service =
        |service: &Reference| DiscoveryTarget::Service(service.resolve(resource.namespace()));
    let services = spec
        .service
        .iter()
        .map(service)
        .map(EndpointLookup::unmodified);
    let probe = match &spec.probe {
        Some(given) => Some(HealthCheck {
            is_shared: resource.metadata.nodes.is_none(),
            ..crate::policy::health_check::compile::probe_of(given, spec, tls.as_ref(), secrets)?
        }),
        None => None,
    };
    Some(Cluster {
        key: format!("{}/{}", name.namespace, name.name).into(),
        name,
        endpoints: spec.endpoints.iter().filter_map(endpoint).collect(),
        lookups: services
            .chain(spec.endpoints.iter().filter_map(lookup))
            .collect(),
        http: spec.http,
        http_options: crate::policy::connections::compile::http_options(spec),
        balance: spec.balance,
        probe,
        tls,
        proxy_protocol: spec.proxy_protocol,
        limits: limits(&spec.limits),
        tunnels: crate::policy::connections::compile::tunnels(&spec.limits),
        connect_timeout: time(spec.connect_timeout, base.connect_timeout),
        idle_timeout: time(spec.idle_timeout, IDLE_TIMEOUT),
        connections: crate::policy::connections::compile::connections(&spec.connections),
        panic_threshold: spec.panic_threshold.unwrap_or(PANIC_THRESHOLD),
        minimum_ring_size: spec.minimum_ring_size.unwrap_or(RING_SIZE),
        hash_balance_factor: spec.hash_balance_factor,
        slow_start: spec.slow_start.as_ref().map(slow_start),
        subsets: spec
            .subsets
            .as_ref()
            .map(crate::policy::subset::compile::subsets),
        outlier: spec
            .outlier
            .as_deref()
            .map(crate::policy::outlier::compile::outlier),
        prefer_zone: spec.prefer_zone,
        overprovisioning_factor: spec.overprovisioning_factor.unwrap_or(OVERPROVISIONING),
        headers: header_changes(&spec.headers),
    })
}

/// An endpoint as it is written; `None`: it is a name.
fn endpoint(spec: &EndpointSpec) -> Option<Endpoint> {
    Some(Endpoint {
        address: spec.address().identity()?,
        socket: spec.address().socket().cloned(),
        weight: spec.weight(),
        zone: spec.zone().map(|zone| zone.shared().clone()),
        priority: spec.priority(),
        labels: spec.labels().map(labels).unwrap_or_default(),
        hostname: None,
        source: EndpointSource::Config,
    })
}

/// Where endpoints are found by a name, if it is one.
fn lookup(spec: &EndpointSpec) -> Option<EndpointLookup> {
    Some(EndpointLookup {
        origin: DiscoveryTarget::Name(spec.address().name()?.clone()),
        weight: spec.weight(),
        priority: spec.priority(),
        zone: spec.zone().map(|zone| zone.shared().clone()),
        labels: spec.labels().map(labels).unwrap_or_default(),
    })
}

fn slow_start(spec: &SlowStartSpec) -> SlowStart {
    SlowStart {
        window: spec.window.0,
        aggression: spec.aggression.unwrap_or(AGGRESSION),
        min_weight_percent: spec.min_weight_percent.unwrap_or(MIN_WEIGHT_PERCENT),
    }
}

fn limits(spec: &LimitsSpec) -> Limits {
    Limits {
        connections: spec.connections.unwrap_or(CONNECTIONS),
        pending: spec.pending.unwrap_or(PENDING),
        requests: spec.requests.unwrap_or(REQUESTS),
        retries: spec.retries.unwrap_or(RETRIES),
        retry_budget: spec.retry_budget.unwrap_or(RETRY_BUDGET),
    }
}

/// The idle timeout of a TCP listener.
pub(crate) fn tcp_idle_timeout(given: Option<Time>) -> Option<Duration> {
    limit(given, IDLE_TIMEOUT)
}

pub(crate) fn introductions(spec: &ProxyProtocolSpec) -> ProxyProtocolPolicy {
    ProxyProtocolPolicy {
        mode: spec.mode(),
        trusted: spec.trusted_sources().map(Into::into),
    }
}

/// The idle timeout of a UDP listener.
pub(crate) fn udp_idle_timeout(given: Option<Time>) -> Option<Duration> {
    limit(given, UDP_IDLE_TIMEOUT)
}

/// The choice among clusters that are all there. Those with weight 0 get nothing. `subset`:
/// the labels that all want.
pub(crate) fn split(
    (targets, subset): (&Targets, &BTreeMap<String, String>),
    resource: &Resource,
    clusters: &OrdMap<ResourceName, Shared<Cluster>>,
) -> Option<Split> {
    let mut total = 0;
    let (mut found, mut emptied) = (Vec::new(), Vec::new());
    for target in targets.iter() {
        let name = target.cluster.resolve(resource.namespace());
        if target.weight == 0 {
            emptied.extend(clusters.get(&name).map(|cluster| cluster.0.key.clone()));
            continue;
        }
        let cluster = clusters.get(&name)?.0.clone();
        total += target.weight;
        let wanted = labels(&target.effective_subset(subset));
        found.push(SplitTarget {
            cumulative_weight: total,
            cluster,
            subset: (!wanted.is_empty()).then_some(wanted),
        });
    }
    Some(Split {
        targets: found.into(),
        total,
        zero_weight: emptied.into(),
    })
}

/// The virtual host, if all its clusters are there. `known`: as it was before, where the resource is
/// the same.
pub(crate) fn virtual_host(
    resource: &Resource,
    spec: &VirtualHostSpec,
    (base, known): (&Base, Option<&VirtualHost>),
    clusters: &OrdMap<ResourceName, Shared<Cluster>>,
) -> Option<VirtualHost> {
    let mut routes = Vec::with_capacity(spec.routes.len());
    // A thousand routes that say nothing share what that means.
    let (unchanged, kept): (Arc<HeaderChanges>, Arc<Rewrite>) = Default::default();
    let ours = shared_changes(&spec.headers, &unchanged);
    let mut limits = Arc::<RouteLimits>::default();
    for (index, route) in spec.routes.iter().enumerate() {
        let own = route_limits(route, base);
        if *limits != own {
            limits = Arc::new(own);
        }
        let compiled = Route {
            virtual_host: resource.name(),
            index,
            action: crate::kind::virtual_host::route::action::compile::action(
                route, resource, clusters,
            )?,
            rewrite: match &route.rewrite {
                Some(spec) => Arc::new(crate::kind::virtual_host::route::action::compile::rewrite(
                    spec,
                    &route.matches,
                )),
                None => kept.clone(),
            },
            limits: limits.clone(),
            retry: match &route.retry {
                Some(given) => Arc::new(retry(given, PolicySource::Route)),
                None => base.retry.clone(),
            },
            upgrades: Upgrades::new(&route.upgrades),
            hash: route.hash.iter().filter_map(hash).collect(),
            mirror: crate::kind::virtual_host::route::action::compile::mirrors(
                route, resource, clusters,
            )?,
            headers: [ours.clone(), shared_changes(&route.headers, &unchanged)],
        };
        routes.push(Arc::new(compiled));
    }
    if let Some(known) = known {
        return Some(known.with_routes(routes));
    }
    let conditions = spec.routes.iter();
    let conditions = conditions.map(|route| crate::matching::compile::conditions(&route.matches));
    Some(VirtualHost::new(
        resource.name(),
        spec.domains.clone(),
        conditions.zip(routes).collect(),
    ))
}

fn route_limits(route: &RouteSpec, base: &Base) -> RouteLimits {
    RouteLimits {
        timeout: match route.timeout {
            Some(_) => limit(route.timeout, ROUTE_TIMEOUT),
            None => base.route_timeout,
        },
        timeout_ends_at_head: route.timeout.is_none() && !base.is_route_timeout_set,
        idle_timeout: route.idle_timeout.map(|time| time.0),
        max_stream_duration: route.max_stream_duration.map(|time| time.0),
        grpc_timeout_max: route.grpc_timeout_max.map(|time| time.0),
        body: match route.max_request_body {
            Some(size) => Some(size.0).filter(|most| *most > 0),
            None => base.max_request_body,
        },
    }
}

/// The changes; those of the many routes without any are one.
fn shared_changes(spec: &HeadersSpec, unchanged: &Arc<HeaderChanges>) -> Arc<HeaderChanges> {
    if *spec == HeadersSpec::default() {
        return unchanged.clone();
    }
    Arc::new(header_changes(spec))
}

/// What is written has one of them; else it would not be here.
fn hash(spec: &HashSpec) -> Option<HashPolicy> {
    let on = if let Some(header) = &spec.header {
        HashOn::Header(header.as_str().into())
    } else if let Some(cookie) = &spec.cookie {
        let new = |ttl: Time| NewCookie {
            ttl: ttl.0,
            path: cookie.path.as_ref().map(|path| path.as_str().into()),
        };
        HashOn::Cookie {
            name: cookie.name.as_str().into(),
            new: cookie.ttl.map(new),
        }
    } else if let Some(name) = &spec.query_parameter {
        HashOn::QueryParameter(name.as_str().into())
    } else if spec.source_ip == Some(true) {
        HashOn::SourceIp
    } else {
        return None;
    };
    let terminal = spec.terminal;
    Some(HashPolicy { on, terminal })
}
