//! Clusters.

mod balance;
mod discovery;
mod endpoints;
mod health;
mod protocol;

use std::net::IpAddr;

use serde_json::{Value, json};

use self::endpoints::Endpoints;
pub(super) use self::endpoints::labels as subset_labels;
use self::protocol::Protocol;
use super::context::Context;
use super::read::{Lost, Read, compact, extend, parses, whole_percent};
use super::tls::{self, Transport};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security, Telemetry};

/// Envoy's default, in percent. Skein's own is lower.
const DEFAULT_PANIC_THRESHOLD: u8 = 50;

/// Envoy's default for each circuit breaker threshold.
const LIMIT_DEFAULT: u64 = 1024;

/// Converts the clusters of the input, and adds those that it only refers to.
pub(super) fn convert_all(cx: &mut Context<'_, '_>) {
    for (name, field) in cx.clusters.all() {
        if cx.infrastructure.contains(name) && !cx.clusters.is_used(name) {
            field.dropped(
                Telemetry,
                "only a collector or an xDS server is in it, so it is left out",
            );
        } else {
            convert(name, field, cx);
        }
    }
    for (name, reference) in std::mem::take(&mut cx.undefined_clusters) {
        let endpoints = Endpoints::find(name, name, None, cx);
        if endpoints.list.is_empty() {
            let consequence = format!(
                "the input has no cluster {name:?}, so its requests fail; pass the file that \
                 defines it too, or `--cluster-endpoint {name}=HOST:PORT`"
            );
            reference.differs(Routing, &consequence);
        }
        add_plain(name, reference, &endpoints, cx);
    }
    for (name, assignment) in cx.assignments.unused() {
        if cx.clusters.all().is_empty() {
            let endpoints = Endpoints::find(name, name, None, cx);
            add_plain(name, assignment, &endpoints, cx);
        } else {
            assignment.dropped(
                Behavior,
                "no cluster uses these endpoints, so they are left out",
            );
        }
    }
}

/// Adds a cluster of which only the endpoints are known.
fn add_plain<'a>(
    name: &'a str,
    origin: Field<'a>,
    endpoints: &Endpoints<'_>,
    cx: &mut Context<'a, '_>,
) {
    let mut cluster = head(&cx.skein_name(name), endpoints.to_value());
    extend(&mut cluster, json!({ "balance": "round_robin" }));
    cx.output.add(origin, cluster);
}

/// A Cluster needs endpoints or a `service`, so one without endpoints waits for registrations.
fn head(name: &str, endpoints: Vec<Value>) -> Value {
    let service = endpoints.is_empty().then_some(name);
    compact(json!({ "kind": "Cluster", "name": name, "endpoints": endpoints, "service": service }))
}

fn convert<'a>(name: &'a str, field: Field<'a>, cx: &mut Context<'a, '_>) {
    let endpoints = Endpoints::of(name, field, cx);
    let protocol = Protocol::of(field);
    let transport = transport(field, &protocol, cx);
    // Without its TLS, the cluster must not connect at all.
    let listed = transport
        .as_ref()
        .map_or_else(|_| Vec::new(), |_| endpoints.to_value());
    let mut cluster = head(&cx.skein_name(name), listed);
    let transport = transport.unwrap_or_default();
    report_unverifiable(field, &transport["tls"], &endpoints);
    let has_names = endpoints.hosts().any(|it| !parses::<IpAddr>(it));
    let family = discovery::dns_family(field).filter(|_| has_names);
    extend(&mut cluster, json!({ "dns_family": family }));
    extend(&mut cluster, protocol.settings(!transport["tls"].is_null()));
    extend(&mut cluster, balance::convert(field));
    extend(&mut cluster, transport);
    let keepalive = field.at("upstream_connection_options.tcp_keepalive");
    let mut connections = protocol.connections;
    extend(
        &mut connections,
        json!({ "tcp_keepalive": keepalive.map(tcp_keepalive) }),
    );
    extend(
        &mut cluster,
        json!({
            "connect_timeout": field.nonzero_time_of("connect_timeout"),
            "probe": health::probe(field, &endpoints),
            "outlier": field.get("outlier_detection").map(health::outlier),
            "limits": limits(field.get("circuit_breakers"), protocol.http),
            "connections": connections.as_object().filter(|it| !it.is_empty()),
            "overprovisioning_factor": endpoints.overprovisioning_factor,
        }),
    );
    if cluster["panic_threshold"].is_null() {
        cluster["panic_threshold"] = json!(DEFAULT_PANIC_THRESHOLD);
    }
    health::close_on_failure(field, &mut cluster);
    other_settings(field);
    connection_tuning(field);
    cx.output.add(field, cluster);
}

fn transport<'a>(
    cluster: Field<'a>,
    protocol: &Protocol,
    cx: &mut Context<'a, '_>,
) -> Result<Value, Lost> {
    let varies = cluster.lacks_support(
        &["transport_socket_matches", "transport_socket_matcher"],
        Security,
        "a Cluster has one transport for all endpoints, so this one is left without endpoints; \
         split it",
    );
    let transport = Transport::of(cluster)?;
    let tls = transport
        .tls
        .map(|it| tls::upstream(it, protocol.http, protocol.auto_sni, cx));
    let settings = json!({ "tls": tls.transpose()?, "proxy_protocol": transport.proxy_protocol });
    if varies { Err(Lost) } else { Ok(settings) }
}

/// Without a CA, Envoy accepts any certificate, and Skein only one from the system's CAs. Public
/// CAs issue none for private names.
fn report_unverifiable(cluster: Field<'_>, tls: &Value, endpoints: &Endpoints<'_>) {
    const PRIVATE_DOMAINS: [&str; 5] = ["local", "localhost", "internal", "svc", "lan"];
    if tls.is_null()
        || ["trusted_ca", "pinned_sha256", "auto_sni"]
            .iter()
            .any(|it| !tls[it].is_null())
    {
        return;
    }
    let is_private = |name: &&str| {
        let parts = name.trim_end_matches('.').rsplit_once('.');
        parses::<IpAddr>(name) || parts.is_none_or(|(_, last)| PRIVATE_DOMAINS.contains(&last))
    };
    let mut names = endpoints
        .hosts()
        .map(|host| tls["sni"].as_str().unwrap_or(host));
    if let Some(name) = names.find(is_private) {
        let consequence = format!(
            "requests fail unless the system's CAs have certified {name:?}, which Envoy does not \
             check; set `tls.trusted_ca` or `tls.pinned_sha256`"
        );
        cluster.differs(Routing, &consequence);
    }
}

fn tcp_keepalive(keepalive: Field<'_>) -> Value {
    let seconds = |name| Some(format!("{}s", keepalive.number_of(name)?.clamp(1, 32_767)));
    json!({
        "keepalive_time": seconds("keepalive_time"),
        "keepalive_interval": seconds("keepalive_interval"),
        "keepalive_probes": keepalive.number_of("keepalive_probes").map(|it| it.clamp(1, 127)),
    })
}

/// Skein's default limits are higher, so Envoy's are written out.
fn limits(breakers: Option<Field<'_>>, http: &str) -> Value {
    let requests = (http != "h1").then_some(LIMIT_DEFAULT);
    let mut limits = json!({ "connections": LIMIT_DEFAULT, "pending": LIMIT_DEFAULT });
    extend(&mut limits, json!({ "requests": requests }));
    extend(
        &mut limits,
        breakers.map_or(Value::Null, |it| thresholds(it, http)),
    );
    limits
}

fn thresholds(breakers: Field<'_>, http: &str) -> Value {
    breakers.drop_all(&[(
        "per_host_thresholds",
        Behavior,
        "limits apply to the whole cluster",
    )]);
    let mut default = None;
    for thresholds in breakers.list("thresholds") {
        if thresholds.keyword_of("priority").as_deref() == Some("HIGH") || default.is_some() {
            thresholds.dropped(
                Behavior,
                "all requests share the limits of the default priority",
            );
        } else {
            default = Some(thresholds);
        }
    }
    let Some(thresholds) = default else {
        return Value::Null;
    };
    thresholds.drop_all(&[
        ("track_remaining", Telemetry, "there is no such gauge"),
        (
            "max_connection_pools",
            Behavior,
            "the number of pools is not limited",
        ),
        (
            "retry_budget.budget_interval",
            Behavior,
            "the budget is a share of the active requests",
        ),
    ]);
    let number = |name| Some(thresholds.number_of(name)?.min(u32::MAX.into()));
    let (connections, mut requests) = (number("max_connections"), number("max_requests"));
    if http == "h1" && requests.is_some_and(|it| it < connections.unwrap_or(LIMIT_DEFAULT)) {
        let consequence = "over HTTP/1.1 only `limits.connections` limits the requests in flight";
        thresholds.drop_each(&["max_requests"], Behavior, consequence);
        requests = None;
    }
    // As in Envoy, a budget replaces the fixed limit.
    let (retries, budget) = match (thresholds.get("retry_budget"), number("max_retries")) {
        (Some(budget), _) => (
            budget.number_of("min_retry_concurrency"),
            budget.get("budget_percent").and_then(whole_percent),
        ),
        (None, retries) => (retries, retries.map(|_| 0)),
    };
    compact(json!({
        "connections": connections.map(|it| it.max(1)),
        "pending": number("max_pending_requests"),
        "requests": requests,
        "retries": retries,
        "retry_budget": budget,
    }))
}

fn other_settings(cluster: Field<'_>) {
    cluster.same_all(&[
        "wait_for_warm_on_init",
        "ignore_health_on_host_removal",
        "cleanup_interval",
    ]);
    cluster.drop_flag(
        "connection_pool_per_downstream_connection",
        true,
        Security,
        "clients share upstream connections, except with NTLM and Negotiate",
    );
    cluster.drop_all(&[
        (
            "metadata",
            Telemetry,
            "a Cluster has no metadata; use `labels` or `annotations`",
        ),
        (
            "upstream_bind_config",
            Routing,
            "upstreams see the source address that the system chooses",
        ),
        ("filters", Routing, "upstream network filters do not run"),
        (
            "upstream_config",
            Routing,
            "custom connection pools are not supported",
        ),
    ]);
    cluster.drop_each(
        &[
            "alt_stat_name",
            "stats_matcher",
            "track_timeout_budgets",
            "track_cluster_stats",
            "lrs_server",
            "lrs_report_endpoint_metrics",
        ],
        Telemetry,
        "every cluster has the same metrics, under its name",
    );
}

fn connection_tuning(cluster: Field<'_>) {
    cluster.drop_each(
        &[
            "per_connection_buffer_limit_bytes",
            "per_connection_buffer_high_watermark_timeout",
        ],
        Behavior,
        "buffers have fixed limits",
    );
    cluster.drop_all(&[
        (
            "preconnect_policy",
            Behavior,
            "connections are opened on demand",
        ),
        (
            "queuing_policies",
            Behavior,
            "pending requests are served in order",
        ),
        (
            "upstream_connection_options.happy_eyeballs_config",
            Behavior,
            "each address is an endpoint",
        ),
        (
            "upstream_connection_options.set_local_interface_name_on_upstream_connections",
            Telemetry,
            "the interface is not recorded",
        ),
    ]);
}
