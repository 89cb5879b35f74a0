//! Translates a whole config to a static bootstrap file.
//!
//! There is no node to resolve names and check health, so Envoy does both itself.

use std::net::{Ipv4Addr, SocketAddr};

use data_encoding::HEXLOWER;
use proxy_config::compiled::{
    Cluster, CompiledConfig, DiscoveryTarget, DnsFamily, Endpoint, EndpointLookup, EndpointSource,
    HealthCheck, HealthCheckKind, Listener, ProbeStep, Protocol, UpstreamHttp,
};
use proxy_config::{DnsName, Kind};
use serde_json::{Value, json};

use crate::context::{Context, Credentials, Flavor, Place, Refusal, Unsupported};
use crate::endpoints::{Member, assignment};
use crate::json::{duration, merged, prune};
use crate::regex::REGEX_PROGRAM_SIZE_MAX;
use crate::route_config::RouteConfig;
use crate::{cluster, listener, tls};

/// A static config for Envoy.
#[derive(Clone)]
pub struct Export {
    /// The bootstrap file.
    pub bootstrap: Value,
    /// What it cannot express, in order.
    pub unsupported: Vec<Unsupported>,
}

/// Translates `config`. Without `credentials`, whatever needs any refuses its traffic.
pub fn export(config: &CompiledConfig, credentials: Option<&dyn Credentials>) -> Export {
    let context = || Context {
        is_static: true,
        ..Context::dynamic(credentials)
    };
    let mut cx = context();
    let mut listeners = Vec::new();
    for listener in config.listeners.values() {
        let mut own = context();
        match static_listener(config, listener, &mut own) {
            Ok(json) => {
                listeners.push(json);
                cx.collected.extend(&own.collected);
            }
            Err(refusal) => cx.report(listener::refusal(listener, &refusal)),
        }
    }
    let mut clusters = Vec::new();
    for cluster in config.clusters.values().filter(|it| cluster::is_served(it)) {
        let source = static_endpoints(cluster, config.zone.as_deref(), &mut cx);
        clusters.push(cluster::translate(cluster, source, &mut cx));
    }
    let mut collected = cx.collected;
    clusters.extend(collected.clusters.into_values());
    let mut secrets = Vec::new();
    for (name, certificate) in &collected.certificates {
        match tls::secret(name, certificate, credentials) {
            Ok(json) => secrets.push(json),
            Err(unsupported) => {
                collected.unsupported.insert(unsupported);
            }
        }
    }
    let mut bootstrap = json!({
        "static_resources": {"listeners": listeners, "clusters": clusters, "secrets": secrets},
        "layered_runtime": {"layers": [{
            "name": "skein",
            "static_layer": {"re2.max_program_size.error_level": REGEX_PROGRAM_SIZE_MAX},
        }]},
    });
    prune(&mut bootstrap);
    Export {
        bootstrap,
        unsupported: collected.unsupported.into_iter().collect(),
    }
}

fn static_listener(
    config: &CompiledConfig,
    listener: &Listener,
    cx: &mut Context<'_>,
) -> Result<Value, Refusal> {
    let mut routes = Value::Null;
    if let Protocol::Http(http) = &listener.protocol {
        let shared = RouteConfig::new(listener, http, cx)?;
        let hosts = http.router.virtual_hosts().into_iter();
        let hosts: Value = hosts.map(|host| shared.host(host, cx)).collect();
        let fields = json!({"name": listener::key(&listener.name), "virtual_hosts": hosts});
        routes = json!({"route_config": merged(fields, shared.fields)});
    }
    listener::translate(listener, config, routes, cx)
}

/// The type, endpoints and health checks of a cluster.
fn static_endpoints(cluster: &Cluster, zone: Option<&str>, cx: &mut Context<'_>) -> Value {
    let at = Place::new(Kind::Cluster, &cluster.name);
    let has_sockets = cluster.endpoints.iter().any(|it| it.socket.is_some());
    let mut hosts = Vec::new();
    for lookup in &cluster.lookups {
        match &lookup.origin {
            DiscoveryTarget::Name(DnsName::Host { port, .. }) if !has_sockets => {
                hosts.push(unresolved(lookup, *port));
            }
            origin => {
                let reason = format!("a static config cannot discover {origin}");
                let effect = "Envoy gets those endpoints only by xDS";
                cx.report(at.refusal(&Refusal::new("endpoints", reason), effect));
            }
        }
    }
    let listed = cluster.endpoints.iter().map(|it| Member::new(it, None));
    let named = hosts.iter().map(|endpoint| {
        let mut member = Member::new(endpoint, None);
        member.address["socket_address"]["address"] = json!(endpoint.hostname.as_deref());
        member
    });
    let probe_port = cluster.probe.as_ref().and_then(|probe| probe.port);
    let members = Vec::from_iter(listed.chain(named).map(|it| Member { probe_port, ..it }));
    if let Some(HealthCheckKind::Steps(steps)) = cluster.probe.as_ref().map(|probe| &probe.kind)
        && steps.iter().skip(1).any(|step| !step.send.is_empty())
    {
        let consequence = "Envoy sends the bytes of all steps at once, before any response";
        cx.differs(at.field("probe.steps"), consequence);
    }
    json!({
        "type": if hosts.is_empty() { "STATIC" } else { "STRICT_DNS" },
        "dns_lookup_family": lookup_family(cluster).filter(|_| !hosts.is_empty()),
        "load_assignment": assignment(Flavor::Envoy, cluster, zone, &members),
        "health_checks": cluster.probe.as_ref().map(|probe| [health_check(probe, &members)]),
        "close_connections_on_host_health_failure": cluster.closes_sessions().then_some(true),
    })
}

/// All names of a cluster have the same.
fn lookup_family(cluster: &Cluster) -> Option<&'static str> {
    let is_name = |it: &&EndpointLookup| matches!(it.origin, DiscoveryTarget::Name(_));
    Some(match cluster.lookups.iter().find(is_name)?.family {
        DnsFamily::All => "ALL",
        DnsFamily::V4Only => "V4_ONLY",
        DnsFamily::V6Only => "V6_ONLY",
        DnsFamily::V4Preferred => "V4_PREFERRED",
        DnsFamily::V6Preferred => "AUTO",
    })
}

/// An endpoint that stands for all addresses of a host.
fn unresolved(lookup: &EndpointLookup, port: u16) -> Endpoint {
    let EndpointLookup {
        origin,
        weight,
        priority,
        zone,
        labels,
        // See `lookup_family`.
        family: _,
    } = lookup;
    let hostname = match origin {
        DiscoveryTarget::Name(name) => Some(name.hostname().into()),
        DiscoveryTarget::Service(_) | DiscoveryTarget::LocalInstances(_) => None,
    };
    Endpoint {
        address: SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port),
        socket: None,
        weight: *weight,
        zone: zone.clone(),
        priority: *priority,
        labels: labels.clone(),
        hostname,
        source: EndpointSource::Config,
        instance: None,
    }
}

fn send_and_expect(steps: &[ProbeStep]) -> Value {
    let payload =
        |bytes: &[u8]| (!bytes.is_empty()).then(|| json!({"text": HEXLOWER.encode(bytes)}));
    let send = Vec::from_iter(steps.iter().flat_map(|step| &step.send).copied());
    let receive = Vec::from_iter(steps.iter().filter_map(|step| payload(&step.expect)));
    json!({
        "tcp_health_check": {"send": payload(&send), "receive": receive},
        "reuse_connection": false,
    })
}

fn health_check(probe: &HealthCheck, members: &[Member<'_>]) -> Value {
    // Envoy's default is the cluster's name, which is no valid host.
    let default_host = members.first().map(|member| {
        let hostname = member.endpoint.hostname.as_deref();
        hostname.map_or_else(|| member.endpoint.address.to_string(), str::to_owned)
    });
    let host = |own: &Option<Box<str>>| json!(own.as_deref().or(default_host.as_deref()));
    let kind = match &probe.kind {
        HealthCheckKind::Http { path, host: own } => {
            let statuses = match &*probe.healthy_statuses {
                [] => std::slice::from_ref(&(200..=299)),
                listed => listed,
            };
            let statuses = statuses.iter();
            let statuses = statuses.map(|it| json!({"start": it.start(), "end": it.end() + 1}));
            json!({"http_health_check": {
                "path": path,
                "host": host(own),
                "expected_statuses": statuses.collect::<Value>(),
                "codec_client_type": (probe.http == UpstreamHttp::H2).then_some("HTTP2"),
            }})
        }
        HealthCheckKind::Grpc { service, host: own } => {
            json!({"grpc_health_check": {"service_name": service, "authority": host(own)}})
        }
        HealthCheckKind::Tcp => json!({"tcp_health_check": {}}),
        HealthCheckKind::Steps(steps) => send_and_expect(steps),
    };
    let schedule = json!({
        "interval": duration(probe.every),
        "no_traffic_interval": duration(probe.every),
        "timeout": duration(probe.timeout),
        "unhealthy_threshold": probe.unhealthy_after,
        "healthy_threshold": probe.healthy_after,
    });
    merged(kind, schedule)
}
