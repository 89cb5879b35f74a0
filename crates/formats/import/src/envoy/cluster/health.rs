//! Active health checks and outlier detection.

use std::cmp::Ordering;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use proxy_config::{HealthCheckPath, normalize_host, parse_documents};
use serde_json::{Value, json};

use super::endpoints::Endpoints;
use crate::envoy::read::{Lost, Read, compact, extend, lost, parses};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Telemetry};
use crate::value;

const INTERVAL_MIN: Duration = Duration::from_millis(50);
const CONNECT_ONLY: &str = "not supported, so the check only connects; adapt the `probe`";

/// Converts a cluster's `health_checks`.
pub(super) fn probe(cluster: Field<'_>, endpoints: &Endpoints<'_>) -> Option<Value> {
    let checks = cluster.list("health_checks");
    let (&check, others) = checks.split_first()?;
    for other in others {
        other.dropped(
            Behavior,
            "a Cluster has one health check, and the first is used",
        );
    }
    let method = endpoints.probe_port(check).and_then(|port| {
        let mut probe = method(check, endpoints.health_host)?;
        extend(&mut probe, json!({ "port": port }));
        Ok(probe)
    });
    let mut probe = method.unwrap_or_else(|Lost| json!({ "tcp": true }));
    let interval = check.get("interval").and_then(Field::duration);
    let threshold = |name| Some(check.number_of(name)?.max(1));
    extend(
        &mut probe,
        json!({
            "every": interval.map(|it| value::duration(it.max(INTERVAL_MIN))),
            "timeout": check.nonzero_time_of("timeout"),
            "unhealthy_after": threshold("unhealthy_threshold"),
            "healthy_after": threshold("healthy_threshold"),
            "hold_new_endpoints": true,
        }),
    );
    check.drop_each(
        &[
            "initial_jitter",
            "interval_jitter",
            "interval_jitter_percent",
            "no_traffic_interval",
            "no_traffic_healthy_interval",
            "unhealthy_interval",
            "unhealthy_edge_interval",
            "healthy_edge_interval",
        ],
        Behavior,
        "checks always run at the one interval",
    );
    check.drop_each(
        &[
            "reuse_connection",
            "tls_options",
            "transport_socket_match_criteria",
        ],
        Behavior,
        "checks connect with the cluster's own settings",
    );
    check.drop_each(
        &[
            "event_log_path",
            "event_logger",
            "event_service",
            "always_log_health_check_failures",
            "always_log_health_check_success",
        ],
        Telemetry,
        "changes of health are events of the mesh, not lines of a file",
    );
    Some(probe)
}

/// Adds the settings that keep traffic from failed endpoints to the converted `cluster`.
pub(super) fn close_on_failure(source: Field<'_>, cluster: &mut Value) {
    const CLOSE: &str = "close_connections_on_host_health_failure";
    let never_panics = cluster["panic_threshold"] == 0;
    let Some(probe) = cluster.get_mut("probe") else {
        return source.drop_flag(CLOSE, true, Behavior, "open connections continue");
    };
    if let Some(field) = source.get(CLOSE).filter(|it| it.flag() == Some(true)) {
        probe["close_sessions"] = json!(true);
        field.differs(
            Behavior,
            "only TCP sessions and tunnels close, and not on an outlier's ejection",
        );
    }
    // Such a check may select a primary, and Envoy would use no unchecked endpoint.
    if never_panics
        && ["port", "steps", "close_sessions"]
            .iter()
            .any(|it| probe.get(it).is_some())
    {
        probe["fail_closed"] = json!(true);
    }
}

/// Converts the payloads of a TCP check. `None` if they make no valid probe.
fn steps(tcp: Field<'_>) -> Option<Vec<Value>> {
    let send = tcp.get("send").into_iter().map(|it| step("send", it));
    let receive = tcp.list("receive").into_iter().map(|it| step("expect", it));
    let steps: Vec<_> = send.chain(receive).collect::<Option<_>>()?;
    let trial = json!({"kind": "Cluster", "name": "a", "service": "a", "probe": {"steps": steps}});
    parse_documents("probe", &trial.to_string())
        .is_ok()
        .then_some(steps)
}

/// A `Payload` has `text` in hexadecimal, or `binary` in base64.
fn step(action: &str, payload: Field<'_>) -> Option<Value> {
    let hex = match payload.text_of("text") {
        Some(hex) => hex.to_owned(),
        None => HEXLOWER.encode(&STANDARD.decode(payload.text_of("binary")?).ok()?),
    };
    Some(json!({ format!("{action}_hex"): hex }))
}

fn method<'a>(check: Field<'a>, endpoint_host: Option<&'a str>) -> Result<Value, Lost> {
    let host = |field: Field<'a>, name| {
        let own = field.text_of(name).filter(|it| !it.is_empty());
        endpoint_host
            .or(own)
            .filter(|it| normalize_host(it).is_ok())
    };
    if let Some(http) = check.get("http_health_check") {
        return http_check(http, host(http, "host"));
    }
    if let Some(grpc) = check.get("grpc_health_check") {
        grpc.drop_all(&[(
            "initial_metadata",
            Routing,
            "checks have no extra headers, and may fail",
        )]);
        let service = grpc.text_of("service_name").unwrap_or_default();
        return Ok(json!({ "grpc": service, "host": host(grpc, "authority") }));
    }
    if let Some(tcp) = check.get("tcp_health_check") {
        tcp.drop_each(
            &["proxy_protocol_config"],
            Behavior,
            "checks connect with the cluster's own settings",
        );
        match steps(tcp) {
            Some(steps) => return Ok(json!({ "steps": steps })),
            None => tcp.drop_each(&["send", "receive"], Behavior, CONNECT_ONLY),
        }
    }
    check.drop_each(&["custom_health_check"], Behavior, CONNECT_ONLY);
    Ok(json!({ "tcp": true }))
}

fn http_check(http: Field<'_>, host: Option<&str>) -> Result<Value, Lost> {
    let path = http.text_of("path").unwrap_or_default();
    let is_get = matches!(
        http.keyword_of("method").as_deref(),
        None | Some("METHOD_UNSPECIFIED" | "GET" | "HEAD")
    );
    if !is_get || http.has("send") || !parses::<HealthCheckPath>(path) {
        let consequence =
            "a check is a GET of a path, so this one only connects; adapt the `probe`";
        return Err(lost(http, Routing, consequence));
    }
    http.drop_each(
        &[
            "receive",
            "response_buffer_size",
            "service_name_matcher",
            "service_name",
        ],
        Behavior,
        "only the status of the response is checked",
    );
    http.drop_each(
        &["codec_client_type", "use_http2"],
        Behavior,
        "checks use the cluster's HTTP version",
    );
    http.drop_all(&[
        (
            "request_headers_to_add",
            Routing,
            "checks have no extra headers, and may fail",
        ),
        (
            "request_headers_to_remove",
            Behavior,
            "checks have their usual headers",
        ),
        (
            "retriable_statuses",
            Behavior,
            "every failure counts toward `unhealthy_after`",
        ),
    ]);
    let mut statuses: Vec<_> = http
        .list("expected_statuses")
        .into_iter()
        .filter_map(statuses)
        .collect();
    if statuses.is_empty() {
        statuses.push("200".to_owned());
    }
    let statuses = (statuses != ["200-299"]).then_some(statuses);
    Ok(json!({ "http": path, "host": host, "healthy_statuses": statuses }))
}

/// Converts an `Int64Range`, which excludes its end.
fn statuses(range: Field<'_>) -> Option<String> {
    let first = range.number_of("start").unwrap_or(0).max(200);
    let last = range
        .number_of("end")
        .unwrap_or(0)
        .saturating_sub(1)
        .min(599);
    match first.cmp(&last) {
        Ordering::Less => Some(format!("{first}-{last}")),
        Ordering::Equal => Some(first.to_string()),
        Ordering::Greater => {
            range.dropped(Behavior, "the range has no status from 200 to 599");
            None
        }
    }
}

/// Converts `outlier_detection`. Envoy detects in every way, and enforces only some.
pub(super) fn outlier(outlier: Field<'_>) -> Value {
    let is_enforced = |name: &str, default| {
        let name = format!("enforcing_{name}");
        let percent = outlier.number_of(&name).unwrap_or(default);
        if (1..100).contains(&percent) {
            outlier.drop_each(&[&name], Behavior, "every detected outlier is ejected");
        }
        percent > 0
    };
    let number = |name| outlier.number_of(name);
    let when = |is_enforced: bool, name| number(name).filter(|it| is_enforced && *it > 0);
    let or_off = |name| {
        let count = number(name);
        if is_enforced(name, 100) {
            count
        } else {
            Some(0)
        }
    };
    let splits = outlier.flag_of("split_external_local_origin_errors") == Some(true);
    let gateway = number("consecutive_gateway_failure").unwrap_or(5);
    let threshold = number("failure_percentage_threshold")
        .unwrap_or(85)
        .clamp(1, 100);
    let (by_rate, by_percentage) = (
        is_enforced("success_rate", 100),
        is_enforced("failure_percentage", 0),
    );
    let by_gateway = is_enforced("consecutive_gateway_failure", 0);
    let local = or_off("consecutive_local_origin_failure");
    let volume = when(by_percentage, "failure_percentage_request_volume");
    unsupported_detection(outlier);
    let settings = compact(json!({
        "consecutive_5xx": or_off("consecutive_5xx"),
        "consecutive_gateway_failure": by_gateway.then_some(gateway),
        "split_external_local_origin_errors": splits.then_some(true),
        "consecutive_local_origin_failure": local.filter(|_| splits),
        "success_rate": (!by_rate).then_some(false),
        "success_rate_minimum_hosts": when(by_rate, "success_rate_minimum_hosts"),
        "success_rate_request_volume": when(by_rate, "success_rate_request_volume"),
        "success_rate_stdev_factor": when(by_rate, "success_rate_stdev_factor"),
        "failure_percentage_threshold": by_percentage.then_some(threshold),
        "failure_percentage_minimum_hosts": when(by_percentage, "failure_percentage_minimum_hosts"),
        "failure_percentage_request_volume": volume,
        "interval": outlier.nonzero_time_of("interval"),
        "base_ejection_time": outlier.nonzero_time_of("base_ejection_time"),
        "max_ejection_time": outlier.nonzero_time_of("max_ejection_time"),
        "max_ejection_time_jitter": outlier.nonzero_time_of("max_ejection_time_jitter"),
        "max_ejection_percent": number("max_ejection_percent"),
    }));
    if settings.is_null() {
        json!({})
    } else {
        settings
    }
}

fn unsupported_detection(outlier: Field<'_>) {
    outlier.drop_each(
        &[
            "enforcing_local_origin_success_rate",
            "enforcing_failure_percentage_local_origin",
            "monitors",
            "detect_degraded_hosts",
        ],
        Behavior,
        "this kind of detection is not supported",
    );
    outlier.drop_flag(
        "always_eject_one_host",
        false,
        Behavior,
        "one endpoint can always be ejected",
    );
    outlier.drop_each(
        &["successful_active_health_check_uneject_host"],
        Behavior,
        "an ejection lasts its full time",
    );
}
