//! Envoy's virtual hosts and routes.
//!
//! `tests/system/run import-beside-envoy` compares them with Envoy itself.

use serde_json::{Value, json};

use crate::envoy_fixtures::{Imported, chain, import, import_listener, listener, typed};

/// Imports a connection manager with these fields.
pub(crate) fn import_manager(fields: &str) -> Imported {
    let manager = typed(
        "HttpConnectionManager",
        &format!("use_remote_address: true, {fields}"),
    );
    import_listener(&listener(&[chain("", &manager, "")], ""))
}

/// A `route_config` with one virtual host, which has the fields `more`.
pub(crate) fn route_config(routes: &[&str], more: &str) -> String {
    let routes: Vec<_> = routes
        .iter()
        .map(|route| format!("{{ {route} }}"))
        .collect();
    let routes = routes.join(", ");
    format!("route_config: {{ virtual_hosts: [{{ domains: ['*'], routes: [{routes}], {more} }}] }}")
}

pub(crate) const REST: &str = "match: { prefix: / }, route: { cluster: a }";

fn import_routes(routes: &[&str]) -> Imported {
    import_manager(&route_config(routes, ""))
}

/// One field of each route of the only virtual host.
pub(crate) fn each(imported: &Imported, field: &str) -> Value {
    let host = imported.only("VirtualHost");
    let routes = host["routes"].as_array().unwrap().iter();
    routes.map(|route| route[field].clone()).collect()
}

#[test]
fn the_configs_that_are_compared_with_envoy_import_completely() {
    let key = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"NMfFk-lAJ2_jD7cxFwWK5YOklB18OC88vueNiUfWKCU"}]}"#;
    for template in [
        include_str!("../../../../../tests/system/envoy/fixtures/import/routes.yaml"),
        include_str!("../../../../../tests/system/envoy/fixtures/import/filters.yaml"),
    ] {
        let template = template
            .replace("KEY_SET", key)
            .replace("UPSTREAM_", "LISTENER_");
        let mut parts = template.split("LISTENER_");
        let mut text = parts.next().unwrap().to_owned();
        for (port, part) in (8000..).zip(parts) {
            text.push_str(&format!(
                "{port}{}",
                part.trim_start_matches(char::is_alphabetic)
            ));
        }
        import(&text).complete();
    }
}

#[test]
fn a_plain_route_keeps_envoys_prefix_timeout_and_lack_of_retries() {
    let imported = import_routes(&["match: { prefix: /my-app }, route: { cluster: b }", REST]);
    let expected = "
routes:
  - match: { path_regex: /my-app.* }
    to: b
    timeout: 15s
    retry: { times: 0 }
";
    let yaml = imported.complete().0.yaml.replace('"', "");
    assert!(yaml.contains(expected), "{yaml}");
}

#[test]
fn a_runtime_fraction_becomes_a_weight_of_the_next_route() {
    let canary = "match: { prefix: /, runtime_fraction: { default_value: { numerator: 25, \
                  denominator: TEN_THOUSAND } } }, route: { cluster: b }";
    let imported = import_routes(&[canary, REST]).complete();
    assert!(
        imported.0.yaml.contains("to: { b: 25, a: 9975 }"),
        "{}",
        imported.0.yaml
    );

    let other = "match: { prefix: /x }, route: { cluster: a }";
    let imported = import_routes(&[canary, other]).blocked_by("runtime_fraction");
    assert_eq!(each(&imported, "to"), json!(["a"]));
}

#[test]
fn a_route_with_a_lost_condition_never_serves_more_and_a_refusal_stays() {
    let lost = "match: { prefix: /admin, tls_context: { validated: true } }";
    let forwards = format!("{lost}, route: {{ cluster: b }}");
    let imported = import_routes(&[&forwards, REST]).blocked_by("tls_context");
    assert_eq!(each(&imported, "to"), json!(["a"]));

    let refuses = format!("{lost}, direct_response: {{ status: 403 }}");
    let reveals = format!("{lost}, direct_response: {{ status: 200 }}");
    let imported = import_routes(&[&refuses, &reveals, REST]).blocked_by("refused");
    assert_eq!(
        each(&imported, "respond"),
        json!([{"status": 403}, {"status": 503}, null])
    );
}

#[test]
fn a_route_with_a_lost_action_responds_503_and_does_not_fall_through() {
    for action in [
        "route: { cluster_specifier_plugin: x }",
        "route: { cluster: b, prefix_rewrite: '/a?b' }",
        "route: { cluster: b, host_rewrite_path_regex: { substitution: x } }",
        "route: { weighted_clusters: { clusters: [{ name: b }] } }",
        "redirect: { scheme_redirect: ftp }",
        "non_forwarding_action: {}",
    ] {
        let route = format!("match: {{ path: /x }}, {action}");
        let imported = import_routes(&[&route, REST]).blocked_by("503");
        assert_eq!(
            each(&imported, "respond"),
            json!([{"status": 503}, null]),
            "{action}"
        );
    }
}

#[test]
fn retries_hedging_hashing_and_timeouts_are_carried_over() {
    let route = "match: { prefix: / }, route: { cluster: a, timeout: 0s, idle_timeout: 60s, \
        max_stream_duration: { max_stream_duration: 3600s, grpc_timeout_header_max: 5s }, \
        hash_policy: [{ header: { header_name: x-user }, terminal: true }, \
                      { cookie: { name: id, ttl: 60s, path: / } }] }";
    let policies = "hedge_policy: { hedge_on_per_try_timeout: true }, retry_policy: { \
        retry_on: '5xx, retriable-status-codes,unavailable', num_retries: 3, \
        per_try_timeout: 0.25s, rate_limited_retry_back_off: { max_interval: 2s, \
        reset_headers: [{ name: Retry-After }] } }";
    let imported = import_manager(&route_config(&[route], policies)).complete();
    let expected = json!([{
        "to": "a",
        "timeout": "0s",
        "idle_timeout": "1m",
        "max_stream_duration": "1h",
        "grpc_timeout_max": "5s",
        "retry": {
            "when": ["5xx", "unavailable"],
            "times": 3,
            "per_try_timeout": "250ms",
            "retry_after": "2s",
            "non_idempotent": true,
            "hedge": true,
        },
        "upgrades": [],
        "hash": [
            {"header": "x-user", "terminal": true},
            {"cookie": {"name": "id", "ttl": "1m", "path": "/"}},
        ],
    }]);
    assert_eq!(imported.only("VirtualHost")["routes"], expected);
}

#[test]
fn a_header_that_cannot_be_set_is_removed_and_its_value_is_not_reported() {
    let edits = "request_headers_to_add: [\
        { header: { key: x-user, value: '%DYNAMIC_METADATA(a:b)%' }, append: false }, \
        { header: { key: authorization, value: 'hunter2 100%' }, append: false }]";
    let imported = import_manager(&route_config(&[REST], edits)).blocked_by("%DYNAMIC_METADATA%");
    let removed = json!({"request": {"remove": ["authorization", "x-user"]}});
    assert_eq!(imported.only("VirtualHost")["headers"], removed);
    assert!(!format!("{:?}", imported.0.findings).contains("hunter2"));
}

#[test]
fn a_client_cannot_choose_a_route_with_an_internal_header() {
    let route = "match: { prefix: /, headers: [{ name: x-admin }] }, route: { cluster: b }";
    let config = route_config(&[route, REST], "");
    let config = config.replace(
        "virtual_hosts",
        "internal_only_headers: [X-Admin], virtual_hosts",
    );
    let imported = import_manager(&config).blocked_by("internal_only_headers");
    let denied = json!([{"headers": [{"name": "x-admin", "present": true}]}]);
    assert_eq!(
        imported.only("Listener")["filters"][0]["authorize"]["deny"],
        denied
    );
}

#[test]
fn a_query_parameter_with_the_name_of_an_internal_header_denies_nothing() {
    let route = "match: { prefix: /, query_parameters: [{ name: debug, present_match: true }] }, \
        route: { cluster: b }";
    let config = route_config(&[route, REST], "").replace(
        "virtual_hosts",
        "internal_only_headers: [debug], virtual_hosts",
    );
    let imported = import_manager(&config).complete();
    for kind in ["Listener", "VirtualHost"] {
        assert_eq!(imported.only(kind).get("filters"), None);
    }
}

#[test]
fn domains_lose_their_wildcard_ports_and_partial_wildcards_are_reported() {
    let config = route_config(&[REST], "").replace("'*'", "a.test, 'a.test:*', '*-b.test'");
    let imported = import_manager(&config).blocked_by("domains[2]");
    assert_eq!(imported.only("VirtualHost")["domains"], json!(["a.test"]));
}

#[test]
fn the_spellings_of_v2_and_spelled_out_defaults_do_not_block() {
    let route = "match: { regex: '/v[0-9]', headers: [{ name: x, regex_match: 'a+' }], \
        query_parameters: [{ name: q, value: '1' }] }, \
        route: { cluster: a, host_rewrite: b.test, priority: DEFAULT, prefix_rewrite: '', \
                 append_x_forwarded_host: false, request_mirror_policies: [] }";
    let imported = import_routes(&[route]).complete();
    assert_eq!(each(&imported, "rewrite"), json!([{"host": "b.test"}]));
    let expected = json!([{
        "path_regex": "/v[0-9]",
        "headers": [{"name": "x", "regex": "a+"}],
        "query": [{"name": "q", "exact": "1"}],
    }]);
    assert_eq!(each(&imported, "match"), expected);
}

#[test]
fn route_names_become_valid_and_unique() {
    let routes = ["httproute/shop/rule/0", "7", "cart", "cart"].map(|name| {
        format!("name: '{name}', match: {{ prefix: '/{name}' }}, route: {{ cluster: a }}")
    });
    let imported = import_routes(&routes.each_ref().map(String::as_str)).complete();
    let expected = json!(["httproute-shop-rule-0", "route-7", "cart", "cart-2"]);
    assert_eq!(each(&imported, "name"), expected);
}

#[test]
fn grpc_streams_have_the_timeout_that_envoy_applies() {
    let new = "max_stream_duration: { grpc_timeout_header_max: 0s }";
    for (fields, timeouts) in [
        (new, json!(["0s"])),
        (
            &format!("{new}, timeout: 3s, max_grpc_timeout: 5s"),
            json!(["0s"]),
        ),
        ("max_grpc_timeout: 0s", json!(["0s", "15s"])),
        ("max_grpc_timeout: 40s, timeout: 0s", json!(["40s", "0s"])),
        ("max_grpc_timeout: 0s, timeout: 0s", json!(["0s"])),
    ] {
        let route = format!("match: {{ prefix: / }}, route: {{ cluster: a, {fields} }}");
        assert_eq!(
            each(&import_routes(&[&route]).complete(), "timeout"),
            timeouts,
            "{fields}"
        );
    }
}

#[test]
fn an_affinity_cookie_keeps_its_attributes() {
    let route = "match: { prefix: / }, route: { cluster: a, hash_policy: [{ cookie: { name: id, \
        ttl: 60s, attributes: [{ name: SameSite, value: None }, { name: Secure }, \
        { name: Domain, value: a.example }] } }] }";
    let imported = import_manager(&route_config(&[route], "")).complete();
    let expected = json!({
        "name": "id", "ttl": "1m", "domain": "a.example", "secure": true, "same_site": "none",
    });
    assert_eq!(each(&imported, "hash")[0][0]["cookie"], expected);
}

#[test]
fn a_route_keeps_its_trace_sampling() {
    let route = "match: { prefix: / }, route: { cluster: a }, tracing: { overall_sampling: { numerator: 0 } }";
    let expected = json!([{ "sample_percent": 0, "client_sampling": false }]);
    assert_eq!(
        each(&import_routes(&[route]).complete(), "tracing"),
        expected
    );
}

#[test]
fn the_reason_for_a_dropped_header_never_quotes_its_value() {
    for (value, reason) in [
        ("secret %RESPONSE_CODE%", "only available in responses"),
        ("secret only available in responses %", "is not set"),
    ] {
        let edit = format!("request_headers_to_add: [{{ header: {{ key: a, value: {value} }} }}]");
        let imported = import_routes(&[&format!("{REST}, {edit}")]).reports(reason);
        let report = crate::support::findings(&imported.0).join("\n");
        assert!(!report.contains("secret"), "{report}");
    }
}
