//! A DestinationRule's `trafficPolicy`, as the settings of a Cluster or a Service.

use serde_json::{Value, json};

use crate::cookie::with_attributes;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::kubernetes::builder::Builder;
use crate::kubernetes::certificates::Credential;
use crate::kubernetes::object::Id;
use crate::kubernetes::read::{
    Map, compact, flag, keyword, nonzero_time, number, port, text, texts, time,
};

/// The parts of a policy. A subset's policy replaces its rule's part by part.
const SECTIONS: [&str; 7] = [
    "load_balancer",
    "connection_pool",
    "outlier_detection",
    "tls",
    "proxy_protocol",
    "retry_budget",
    "tunnel",
];

/// The policy in effect for one port and subset.
#[derive(Debug, Clone, Default)]
pub(super) struct Policy<'a> {
    sections: [Option<Field<'a>>; SECTIONS.len()],
    /// The namespace of the rule, in which its Secrets are.
    pub(super) namespace: String,
}

/// The sections of a `trafficPolicy`, including those for single ports.
pub(super) fn all_sections(policy: Field<'_>) -> Vec<Field<'_>> {
    let levels = policy
        .list("port_level_settings")
        .into_iter()
        .chain([policy]);
    let sections = levels.flat_map(|level| {
        port(level, "port.number");
        SECTIONS.map(|name| level.get(name))
    });
    sections.flatten().collect()
}

/// Whether the `tls` section starts TLS with certificates other than Istio's own.
pub(super) fn originates_tls(section: Field<'_>) -> bool {
    matches!(
        keyword(section, "mode").as_deref(),
        Some("SIMPLE" | "MUTUAL")
    )
}

impl<'a> Policy<'a> {
    /// Applies `policy` on top. The settings for a port inherit nothing from the same policy.
    pub(super) fn apply(&mut self, policy: Field<'a>, number: Option<u16>) {
        let mut levels = policy.list("port_level_settings").into_iter();
        let level = levels.find(|it| number.is_some() && port(*it, "port.number") == number);
        for (section, name) in self.sections.iter_mut().zip(SECTIONS) {
            *section = level.unwrap_or(policy).get(name).or(*section);
        }
    }

    pub(super) fn sections(&self) -> impl Iterator<Item = Field<'a>> {
        self.sections.into_iter().flatten()
    }

    fn section(&self, name: &str) -> Option<Field<'a>> {
        self.sections[SECTIONS.iter().position(|known| *known == name)?]
    }

    pub(super) fn originates_tls(&self) -> bool {
        self.section("tls").is_some_and(originates_tls)
    }

    pub(super) fn max_connections(&self) -> Option<Field<'a>> {
        self.section("connection_pool")?.at("tcp.max_connections")
    }

    pub(super) fn upgrades_to_http2(&self) -> bool {
        let pool = self.section("connection_pool");
        pool.and_then(|pool| keyword(pool, "http.h2_upgrade_policy"))
            .as_deref()
            == Some("UPGRADE")
    }

    /// The `hash` of the routes that lead here.
    pub(super) fn hash(&self) -> Option<Value> {
        let hash = self.section("load_balancer")?.get("consistent_hash")?;
        let cookie = hash.get("http_cookie").map(|cookie| {
            let fields = compact(json!({
                "name": text(cookie, "name"),
                "ttl": time(cookie, "ttl"),
                "path": text(cookie, "path"),
            }));
            with_attributes(cookie, fields.into())
        });
        let key = compact(json!({
            "header": text(hash, "http_header_name"),
            "cookie": cookie,
            "source_ip": flag(hash, "use_source_ip"),
            "query_parameter": text(hash, "http_query_parameter_name"),
        }));
        (!key.is_empty()).then(|| json!([key]))
    }

    pub(super) fn service_settings(&self) -> Map {
        let settings = self.common_settings();
        let pool = self.section("connection_pool");
        for path in [
            "tcp.tcp_keepalive",
            "tcp.max_connection_duration",
            "http.max_requests_per_connection",
        ] {
            if let Some(field) = pool.and_then(|pool| pool.at(path)) {
                field.dropped(
                    Behavior,
                    "Skein manages the connections between nodes itself",
                );
            }
        }
        if let Some(balancer) = self.section("load_balancer") {
            let ring = "a Service's ring has 1024 points";
            balancer.drop_all(&[
                ("consistent_hash.minimum_ring_size", Behavior, ring),
                (
                    "consistent_hash.ring_hash.minimum_ring_size",
                    Behavior,
                    ring,
                ),
            ]);
            if let Some(field) = balancer
                .at("consistent_hash.use_source_ip")
                .filter(|it| it.flag() == Some(true))
            {
                field.differs(
                    Behavior,
                    "calls from Services come from loopback, so they all hash alike; hash a header",
                );
            }
        }
        if let Some(tls) = self.section("tls") {
            match keyword(tls, "mode").as_deref() {
                Some("ISTIO_MUTUAL") => tls.drop_all(&[(
                    "subject_alt_names",
                    Behavior,
                    "Skein verifies the Service's own identity instead",
                )]),
                _ => tls.differs(
                    Behavior,
                    "calls to this Service always use Skein's mutual TLS",
                ),
            }
            tls.same();
        }
        if let Some(field) = self.section("proxy_protocol") {
            field.dropped(
                Routing,
                "the instances of a Service get no PROXY header; pass --cluster-endpoint to use a \
                 Cluster",
            );
        }
        settings
    }

    /// The settings of a Cluster in `namespace`.
    pub(super) fn cluster_settings(&self, namespace: &str, builder: &mut Builder<'_>) -> Map {
        let mut settings = self.common_settings();
        let hash = self
            .section("load_balancer")
            .and_then(|it| it.get("consistent_hash"));
        let ring = |hash| {
            number(hash, "ring_hash.minimum_ring_size").max(number(hash, "minimum_ring_size"))
        };
        let version =
            |it| keyword(it, "version").map_or_else(|| "v1".into(), |it| it.to_lowercase());
        if settings.contains_key("outlier") {
            settings
                .entry("panic_threshold")
                .or_insert_with(|| json!(0));
        }
        settings.extend(compact(json!({
            "minimum_ring_size": hash.and_then(ring).filter(|size| *size > 0),
            "connections": self.section("connection_pool").map(connections),
            "proxy_protocol": self.section("proxy_protocol").map(version),
        })));
        if let Some(tls) = self
            .section("tls")
            .and_then(|tls| self.tls(tls, namespace, builder))
        {
            settings.insert("tls".into(), tls.into());
        }
        settings
    }

    fn common_settings(&self) -> Map {
        // Reads the hash key also if no route needs it.
        self.hash();
        let mut settings = self
            .section("load_balancer")
            .map(balancer)
            .unwrap_or_default();
        let mut limits = Map::new();
        if let Some(pool) = self.section("connection_pool") {
            limits = pool_limits(pool);
            settings.extend(compact(json!({
                "connect_timeout": nonzero_time(pool, "tcp.connect_timeout"),
                "idle_timeout": nonzero_time(pool, "http.idle_timeout"),
            })));
        }
        if let Some(budget) = self.section("retry_budget") {
            let percent = budget.get("percent").and_then(Field::float);
            limits.extend(compact(json!({
                "retries": number(budget, "min_retry_concurrency").unwrap_or(3),
                "retry_budget": percent.map_or(20, |percent| percent.round() as u64),
            })));
        }
        settings.extend(compact(json!({ "limits": limits })));
        settings.extend(
            self.section("outlier_detection")
                .map(outlier)
                .unwrap_or_default(),
        );
        if let Some(field) = self.section("tunnel") {
            field.dropped(
                Routing,
                "Skein connects to the endpoints directly, not through a CONNECT tunnel",
            );
        }
        settings
    }

    fn tls(&self, tls: Field<'_>, namespace: &str, builder: &mut Builder<'_>) -> Option<Map> {
        let mode = keyword(tls, "mode");
        if !originates_tls(tls) {
            if mode.as_deref() == Some("ISTIO_MUTUAL") {
                tls.dropped(
                    Security,
                    "only Services use the mesh's mutual TLS, so this Cluster gets plaintext; run \
                     its endpoints as instances of a Service",
                );
            }
            tls.same();
            return None;
        }
        if let Some(field) = tls
            .get("insecure_skip_verify")
            .filter(|it| it.flag() == Some(true))
        {
            field.dropped(
                Routing,
                "Skein always verifies the endpoint's certificate; set `trusted_ca` or \
                 `pinned_sha256`",
            );
        }
        tls.drop_all(&[(
            "ca_crl",
            Security,
            "revoked certificates are accepted; remove their CA",
        )]);
        let is_mutual = mode.as_deref() == Some("MUTUAL");
        let mut trusted_ca = text(tls, "ca_certificates")
            .filter(|it| *it != "system")
            .map(str::to_owned);
        let mut certificate = json!(compact(json!({
            "certificate_chain": text(tls, "client_certificate"),
            "private_key": text(tls, "private_key"),
        })));
        if let Some(name) = text(tls, "credential_name") {
            let credential = secret(tls, &self.namespace, name);
            if is_mutual {
                certificate = credential.certificate(namespace, builder);
            }
            trusted_ca = ca_of(credential, namespace, builder);
        }
        Some(compact(json!({
            "trusted_ca": trusted_ca,
            "sni": text(tls, "sni"),
            "subject_alt_names": texts(tls, "subject_alt_names"),
            "certificate": is_mutual.then_some(certificate),
        })))
    }
}

pub(super) fn secret<'a>(origin: Field<'a>, namespace: &str, name: &str) -> Credential<'a> {
    Credential {
        origin,
        id: Id::new(namespace, name),
        is_config_map: false,
    }
}

/// The CAs of a `credentialName`, which are in that Secret or in one named `NAME-cacert`.
pub(super) fn ca_of(
    mut credential: Credential<'_>,
    namespace: &str,
    builder: &mut Builder<'_>,
) -> Option<String> {
    let Id {
        namespace: own,
        name,
    } = &credential.id;
    let separate = secret(credential.origin, own, &format!("{name}-cacert"));
    if separate.ca(builder).is_some() {
        credential = separate;
    }
    Credential::trusted_ca(&[credential], namespace, builder)
}

fn balancer(field: Field<'_>) -> Map {
    let balance = match (
        field.get("consistent_hash"),
        keyword(field, "simple").as_deref(),
    ) {
        (Some(hash), _) if hash.get("maglev").is_some() => Some("maglev"),
        (Some(_), _) => Some("ring_hash"),
        (None, Some("ROUND_ROBIN")) => Some("round_robin"),
        (None, Some("RANDOM")) => Some("random"),
        (None, None | Some("LEAST_REQUEST" | "LEAST_CONN" | "UNSPECIFIED")) => None,
        (None, Some(_)) => {
            field.drop_all(&[(
                "simple",
                Routing,
                "Skein has no such policy, and chooses the endpoint by `least_request`",
            )]);
            None
        }
    };
    let zones = "Skein prefers the caller's zone, and then uses all others alike";
    field.drop_all(&[
        (
            "consistent_hash.maglev.table_size",
            Behavior,
            "the table has 65537 slots",
        ),
        ("locality_lb_setting.distribute", Routing, zones),
        ("locality_lb_setting.failover", Behavior, zones),
        ("locality_lb_setting.failover_priority", Behavior, zones),
    ]);
    let decimal = |path| {
        field
            .at(path)
            .and_then(Field::float)
            .map(|it| it.round().clamp(1.0, 100.0) as u64)
    };
    let window = ["warmup.duration", "warmup_duration_secs"].map(|it| nonzero_time(field, it));
    let window = window.into_iter().flatten().next();
    let slow_start = compact(json!({
        "window": window,
        "aggression": decimal("warmup.aggression"),
        "min_weight_percent": decimal("warmup.minimum_percent"),
    }));
    // Istio also warms up only with these two policies.
    let warms_up = window.is_some() && matches!(balance, None | Some("round_robin"));
    let mut settings =
        compact(json!({ "balance": balance, "slow_start": warms_up.then_some(slow_start) }));
    if let Some(locality) = field.get("locality_lb_setting") {
        let is_enabled = locality.get("enabled").and_then(Field::flag) != Some(false);
        settings.insert("prefer_zone".into(), json!(is_enabled));
    }
    settings
}

fn pool_limits(pool: Field<'_>) -> Map {
    pool.drop_all(&[
        (
            "tcp.idle_timeout",
            Behavior,
            "idle TCP connections close after the listener's `idle_timeout`, 1h by default",
        ),
        (
            "http.max_concurrent_streams",
            Behavior,
            "an HTTP/2 connection carries up to 100 requests",
        ),
    ]);
    if let Some(field) = pool
        .at("http.use_client_protocol")
        .filter(|it| it.flag() == Some(true))
    {
        field.dropped(
            Behavior,
            "the upstream's HTTP version does not follow the client's; set `http2` or `h2` for \
             gRPC",
        );
    }
    keyword(pool, "http.h2_upgrade_policy");
    let limit = |path| number(pool, path).filter(|limit| *limit > 0);
    let retries = limit("http.max_retries");
    compact(json!({
        "connections": limit("tcp.max_connections"),
        "pending": limit("http.http1_max_pending_requests"),
        "requests": limit("http.http2_max_requests"),
        "retries": retries,
        // Without a budget, `retries` is the limit.
        "retry_budget": retries.map(|_| 0),
    }))
}

fn connections(pool: Field<'_>) -> Map {
    let requests = number(pool, "http.max_requests_per_connection");
    let mut connections = compact(json!({
        "max_requests_per_connection": requests.filter(|it| *it > 0),
        "max_connection_duration": nonzero_time(pool, "tcp.max_connection_duration"),
    }));
    if let Some(keepalive) = pool.at("tcp.tcp_keepalive") {
        let settings = compact(json!({
            "keepalive_time": nonzero_time(keepalive, "time"),
            "keepalive_interval": nonzero_time(keepalive, "interval"),
            "keepalive_probes": number(keepalive, "probes").filter(|it| *it > 0),
        }));
        connections.insert("tcp_keepalive".into(), settings.into());
    }
    connections
}

fn outlier(field: Field<'_>) -> Map {
    // The deprecated field counts gateway errors, and turns the count of all 5xx off.
    let deprecated = number(field, "consecutive_errors").filter(|count| *count > 0);
    let errors = number(field, "consecutive_5xx_errors").or_else(|| deprecated.and(Some(0)));
    let gateway_errors = number(field, "consecutive_gateway_errors").or(deprecated);
    let is_split = flag(field, "split_external_local_origin_errors");
    let local_failures = number(field, "consecutive_local_origin_failures").filter(|_| is_split);
    let mut outlier = compact(json!({
        "consecutive_5xx": errors,
        "consecutive_gateway_failure": gateway_errors.filter(|count| *count > 0),
        "split_external_local_origin_errors": is_split,
        "consecutive_local_origin_failure": local_failures,
        "interval": nonzero_time(field, "interval"),
        "base_ejection_time": nonzero_time(field, "base_ejection_time"),
        "max_ejection_percent": number(field, "max_ejection_percent").filter(|it| *it > 0),
    }));
    // Istio never ejects by success rate.
    outlier.insert("success_rate".into(), json!(false));
    let panic_threshold = number(field, "min_health_percent").filter(|it| *it > 0);
    compact(json!({ "outlier": outlier, "panic_threshold": panic_threshold }))
}
