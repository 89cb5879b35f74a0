//! Clusters (CDS), including those that Envoy needs to reach a URL.

use std::time::Duration;

use proxy_config::compiled::{
    Balance, CaSource, Cluster, Connections, HttpOptions, Limits, OutlierDetection,
    ProxyProtocolVersion, SubsetFallback, Subsets, TunnelLimits, UpstreamHttp,
};
use proxy_config::{HttpUrl, Kind};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal};
use crate::json::{
    ads, duration, extension, fingerprint, flag, http2_options, label_map, merged, typed,
};
use crate::tls;

/// Whether clients get the cluster. Those of Services need the nodes' mutual TLS.
pub(crate) fn is_served(cluster: &Cluster) -> bool {
    cluster.service.is_none() && !cluster.is_local()
}

/// The `type` and source of a cluster whose endpoints come from the xDS server.
pub(crate) fn eds(key: &str) -> Value {
    json!({
        "type": "EDS",
        "eds_cluster_config": {"eds_config": ads(), "service_name": key},
    })
}

/// A `Cluster` with the endpoint fields in `source`. One that cannot be served has no endpoints, so
/// that the routes to it stay valid.
pub(crate) fn translate(cluster: &Cluster, source: Value, cx: &mut Context<'_>) -> Value {
    let name = json!({"name": &*cluster.key});
    if cluster.closes_sessions() && source["health_checks"].is_null() {
        let at = Place::new(Kind::Cluster, &cluster.name);
        let consequence = "Envoy keeps the sessions of an endpoint that EDS reports as unhealthy";
        cx.differs(at.field("probe.close_sessions"), consequence);
    }
    match settings(cluster, cx) {
        Ok(settings) => merged(merged(name, source), settings),
        Err(refusal) => {
            let at = Place::new(Kind::Cluster, &cluster.name);
            cx.report(at.refusal(&refusal, "Envoy gets the cluster without endpoints"));
            merged(name, json!({"type": "STATIC"}))
        }
    }
}

fn settings(cluster: &Cluster, cx: &mut Context<'_>) -> Result<Value, Refusal> {
    let Cluster {
        name,
        key: _,
        port: _,
        // Envoy has one version for a cluster.
        grpc_http: _,
        service: _,
        // These belong to the endpoints.
        endpoints: _,
        lookups: _,
        probe: _,
        prefer_zone: _,
        overprovisioning_factor: _,
        // See `report_differences`.
        tunnels: _,
        // Routes apply these.
        headers: _,
        // See `protocol_options` and `balancer`.
        http: _,
        http_options: _,
        http2: _,
        idle_timeout: _,
        balance: _,
        minimum_ring_size: _,
        slow_start: _,
        tls,
        proxy_protocol,
        limits,
        connect_timeout,
        connections,
        panic_threshold,
        hash_balance_factor,
        subsets,
        outlier,
    } = cluster;
    let at = Place::new(Kind::Cluster, name);
    report_differences(cluster, &at, cx);
    let mut socket = match tls {
        Some(tls) => Some(tls::upstream(cluster, tls, cx)?),
        None => None,
    };
    if let Some(version) = proxy_protocol {
        socket = Some(with_proxy_protocol(*version, socket));
    }
    let tcp_keepalive = connections.tcp_keepalive.as_ref().map(|it| {
        json!({"tcp_keepalive": {
            "keepalive_time": it.time.map(|time| time.as_secs()),
            "keepalive_interval": it.interval.map(|time| time.as_secs()),
            "keepalive_probes": it.probes,
        }})
    });
    let settings = json!({
        "connect_timeout": duration(*connect_timeout),
        "common_lb_config": {
            "healthy_panic_threshold": {"value": panic_threshold},
            "consistent_hashing_lb_config":
                hash_balance_factor.map(|factor| json!({"hash_balance_factor": factor})),
        },
        "lb_subset_config": subsets.as_ref().map(subset_config),
        "circuit_breakers": circuit_breakers(limits),
        "outlier_detection": outlier.as_ref().map(outlier_detection),
        "upstream_connection_options": tcp_keepalive,
        "typed_extension_protocol_options": protocol_options(cluster),
        "transport_socket": socket,
    });
    Ok(merged(balancer(cluster), settings))
}

fn report_differences(cluster: &Cluster, at: &Place, cx: &mut Context<'_>) {
    if cluster.tunnels.max != TunnelLimits::default().max {
        let consequence = "Envoy counts tunnels against `connections` and `requests` instead";
        cx.differs(at.field("limits.tunnels"), consequence);
    }
    // Envoy has these two settings for a whole listener.
    if cluster.http_options.forward_expect {
        let consequence = "Envoy sends `100 Continue` itself";
        cx.differs(at.field("forward_expect"), consequence);
    }
    if cluster.http_options.preserve_header_case {
        let consequence = "Envoy does not keep the case of header names";
        cx.differs(at.field("preserve_header_case"), consequence);
    }
    if cluster.balance == Balance::PeakEwma {
        cx.differs(at.field("balance"), "Envoy uses `least_request` instead");
    }
}

fn balancer(cluster: &Cluster) -> Value {
    let slow_start = cluster.slow_start.as_ref().map(|it| {
        json!({"slow_start_config": {
            "slow_start_window": duration(it.window),
            "aggression": {"default_value": it.aggression, "runtime_key": "skein.aggression"},
            "min_weight_percent": {"value": it.min_weight_percent},
        }})
    });
    match cluster.balance {
        Balance::RoundRobin => {
            json!({"lb_policy": "ROUND_ROBIN", "round_robin_lb_config": slow_start})
        }
        Balance::LeastRequest | Balance::PeakEwma => {
            json!({"lb_policy": "LEAST_REQUEST", "least_request_lb_config": slow_start})
        }
        Balance::Random => json!({"lb_policy": "RANDOM"}),
        Balance::RingHash => json!({
            "lb_policy": "RING_HASH",
            "ring_hash_lb_config": {"minimum_ring_size": cluster.minimum_ring_size},
        }),
        Balance::Maglev | Balance::IpHash => json!({"lb_policy": "MAGLEV"}),
    }
}

/// The cluster's own fallback is for requests that select no subset, which may use any endpoint.
fn subset_config(subsets: &Subsets) -> Value {
    let Subsets { keys, fallback } = subsets;
    let (policy, default) = match fallback {
        SubsetFallback::None => ("NO_FALLBACK", None),
        SubsetFallback::Any => ("ANY_ENDPOINT", None),
        SubsetFallback::Default(labels) => ("DEFAULT_SUBSET", Some(label_map(labels))),
    };
    let selectors = keys.iter().map(|names| {
        let names: Vec<&str> = names.iter().map(|name| &**name).collect();
        json!({"keys": names, "fallback_policy": policy})
    });
    json!({
        "fallback_policy": "ANY_ENDPOINT",
        "default_subset": default,
        "subset_selectors": selectors.collect::<Value>(),
    })
}

pub(crate) fn circuit_breakers(limits: &Limits) -> Value {
    let Limits {
        connections,
        pending,
        requests,
        retries,
        retry_budget,
        defaulted: _,
    } = limits;
    json!({"thresholds": [{
        "max_connections": connections,
        "max_pending_requests": pending,
        "max_requests": requests,
        "retry_budget": {"budget_percent": {"value": retry_budget}, "min_retry_concurrency": retries},
    }]})
}

pub(crate) fn outlier_detection(outlier: &OutlierDetection) -> Value {
    let OutlierDetection {
        consecutive_5xx,
        consecutive_gateway_failure,
        split_local_origin,
        consecutive_local_origin_failure,
        success_rate,
        failure_percentage,
        interval,
        base_ejection_time,
        max_ejection_time,
        max_ejection_time_jitter,
        max_ejection_percent,
    } = outlier;
    let enforced = |is_enabled: bool| if is_enabled { 100 } else { 0 };
    let (success, failure) = (success_rate.as_ref(), failure_percentage.as_ref());
    json!({
        "consecutive_5xx": consecutive_5xx,
        "enforcing_consecutive_5xx": enforced(*consecutive_5xx > 0),
        "consecutive_gateway_failure": consecutive_gateway_failure,
        "enforcing_consecutive_gateway_failure": enforced(*consecutive_gateway_failure > 0),
        "split_external_local_origin_errors": flag(*split_local_origin),
        "consecutive_local_origin_failure": consecutive_local_origin_failure,
        "enforcing_consecutive_local_origin_failure":
            enforced(*consecutive_local_origin_failure > 0),
        "enforcing_local_origin_success_rate": 0,
        "enforcing_success_rate": enforced(success.is_some()),
        "success_rate_minimum_hosts": success.map(|it| it.minimum_hosts),
        "success_rate_request_volume": success.map(|it| it.request_volume),
        "success_rate_stdev_factor": success.map(|it| it.stdev_factor),
        "enforcing_failure_percentage": enforced(failure.is_some()),
        "failure_percentage_threshold": failure.map(|it| it.threshold),
        "failure_percentage_minimum_hosts": failure.map(|it| it.minimum_hosts),
        "failure_percentage_request_volume": failure.map(|it| it.request_volume),
        "interval": duration(*interval),
        "base_ejection_time": duration(*base_ejection_time),
        "max_ejection_time": duration(*max_ejection_time),
        "max_ejection_time_jitter": duration(*max_ejection_time_jitter),
        "max_ejection_percent": max_ejection_percent,
        "always_eject_one_host": true,
    })
}

fn protocol_options(cluster: &Cluster) -> Value {
    let HttpOptions {
        preserve_header_case: _,
        forward_expect: _,
        max_head_bytes,
        max_head_fields,
    } = &cluster.http_options;
    let Connections {
        max_requests,
        max_duration,
        tcp_keepalive: _,
        keepalive: pings,
    } = &cluster.connections;
    let h1 = json!({"http_protocol_options": {"enable_trailers": true}});
    let h2 = json!({"http2_protocol_options": http2_options(cluster.http2, *pings)});
    let version = match cluster.http {
        UpstreamHttp::H1 => json!({"explicit_http_config": h1}),
        UpstreamHttp::H2 => json!({"explicit_http_config": h2}),
        UpstreamHttp::Auto => json!({"auto_config": merged(h1, h2)}),
    };
    let auto_sni = cluster.tls.as_ref().is_some_and(|tls| tls.auto_sni);
    let common = json!({
        "common_http_protocol_options": {
            "idle_timeout": duration(cluster.idle_timeout),
            "max_connection_duration": max_duration.map(duration),
            "max_requests_per_connection": max_requests,
            "max_response_headers_kb": max_head_bytes.div_ceil(1024),
            "max_headers_count": max_head_fields,
        },
        "upstream_http_protocol_options": auto_sni.then(|| json!({"auto_sni": true})),
    });
    http_options(merged(version, common))
}

fn http_options(options: Value) -> Value {
    let kind = "extensions.upstreams.http.v3.HttpProtocolOptions";
    json!({format!("envoy.{kind}"): typed(kind, options)})
}

fn with_proxy_protocol(version: ProxyProtocolVersion, inner: Option<Value>) -> Value {
    let plaintext = || {
        let kind = "transport_sockets.raw_buffer.v3.RawBuffer";
        extension("envoy.transport_sockets.raw_buffer", kind, json!({}))
    };
    let version = match version {
        ProxyProtocolVersion::V1 => "V1",
        ProxyProtocolVersion::V2 => "V2",
    };
    extension(
        "envoy.transport_sockets.upstream_proxy_protocol",
        "transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport",
        json!({"config": {"version": version}, "transport_socket": inner.unwrap_or_else(plaintext)}),
    )
}

/// A server that the config names by its URL. Envoy reaches it through a cluster.
pub(crate) struct Server<'a> {
    pub(crate) url: &'a HttpUrl,
    pub(crate) trusted_ca: Option<&'a CaSource>,
    pub(crate) is_grpc: bool,
}

impl Server<'_> {
    /// Adds the cluster, and returns its name.
    pub(crate) fn add_cluster(&self, at: &Place, cx: &mut Context<'_>) -> String {
        let host = self.url.uri().host().unwrap_or_default();
        let host = host.trim_matches(['[', ']']);
        let default_port = if self.url.is_https() { 443 } else { 80 };
        let port = self.url.uri().port_u16().unwrap_or(default_port);
        let h2 = json!({"explicit_http_config": {"http2_protocol_options": {}}});
        let socket = self.url.is_https();
        let settings = json!({
            "type": "STRICT_DNS",
            "dns_lookup_family": "V4_PREFERRED",
            "typed_extension_protocol_options": self.is_grpc.then(|| http_options(h2)),
            "transport_socket": socket.then(|| tls::for_host(host, self.trusted_ca, at, cx)),
        });
        // No Cluster has such a key, because a key contains a slash.
        let name = format!("{host}_{port}_{}", fingerprint(&settings)).replace(':', "-");
        let address = json!({"socket_address": {"address": host, "port_value": port}});
        let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": address}}]}]);
        let assignment = json!({"cluster_name": name, "endpoints": endpoints});
        let cluster = merged(
            json!({"name": name, "load_assignment": assignment}),
            settings,
        );
        cx.collected.clusters.insert(name.clone(), cluster);
        name
    }

    /// An `HttpUri` for the server.
    pub(crate) fn http_uri(&self, timeout: Duration, at: &Place, cx: &mut Context<'_>) -> Value {
        let cluster = self.add_cluster(at, cx);
        json!({"uri": self.url.to_string(), "cluster": cluster, "timeout": duration(timeout)})
    }
}
