//! Envoy's HTTP filters: where they are placed, and that what is not converted fails closed.

use serde_json::{Value, json};

use crate::envoy_fixtures::Imported;
use crate::envoy_routes::{REST, each, import_manager, route_config};

const PROVIDER: &str = "issuer: a, remote_jwks: { http_uri: { uri: 'https://id.test/keys' } }";
const ENFORCED: &str = "filter_enabled: { default_value: { numerator: 100 } }, \
                        filter_enforced: { default_value: { numerator: 100 } }";

/// A filter that is named after its kind.
fn filter(kind: &str, fields: &str) -> String {
    format!(
        "{{ name: {kind}, typed_config: {} }}",
        message(kind, fields)
    )
}

fn message(kind: &str, fields: &str) -> String {
    format!(
        "{{ '@type': type.googleapis.com/envoy.extensions.filters.http.{kind}.v3.X, {fields} }}"
    )
}

/// A route for `path` that overrides a filter.
fn overriding(path: &str, kind: &str, fields: &str) -> String {
    format!(
        "match: {{ path: {path} }}, route: {{ cluster: a }}, \
         typed_per_filter_config: {{ {kind}: {} }}",
        message(kind, fields)
    )
}

fn import_filters(filters: &[String], routes: &[&str]) -> Imported {
    let filters = filters.join(", ");
    import_manager(&format!(
        "http_filters: [{filters}], {}",
        route_config(routes, "")
    ))
}

fn import_filter(kind: &str, fields: &str) -> Imported {
    import_filters(&[filter(kind, fields)], &[REST])
}

fn listener_filters(imported: &Imported) -> Value {
    imported.only("Listener")["filters"].clone()
}

fn rbac(action: &str, permission: &str, principal: &str) -> String {
    format!(
        "rules: {{ action: {action}, policies: {{ p: {{ permissions: [{permission}], \
         principals: [{principal}] }} }} }}"
    )
}

#[test]
fn buffer_limits_become_buffering() {
    let route = format!("{REST}, per_request_buffer_limit_bytes: 2048");
    let imported = import_filters(&[filter("buffer", "max_request_bytes: 1024")], &[&route]);
    assert_eq!(
        each(&imported, "buffering"),
        json!([{"request": "1KiB", "retry": "2KiB"}])
    );
}

#[test]
fn a_protecting_filter_that_is_not_converted_denies_requests() {
    let jwt = |provider: &str| {
        format!(
            "providers: {{ p: {{ {provider} }} }}, \
             rules: [{{ match: {{ prefix: / }}, requires: {{ provider_name: p }} }}]"
        )
    };
    let secret = r#"local_jwks: { inline_string: '{"keys":[{"kty":"oct","k":"hunter2"}]}' }"#;
    for (kind, fields) in [
        ("lua", "inline_code: x".to_owned()),
        ("oauth2", "config: {}".to_owned()),
        ("wasm", "config: { root_id: a }".to_owned()),
        ("unheard_of", String::new()),
        (
            "csrf",
            "filter_enabled: { default_value: { numerator: 100 } }".to_owned(),
        ),
        ("ratelimit", "failure_mode_deny: true".to_owned()),
        ("basic_auth", "users: { filename: /etc/users }".to_owned()),
        (
            "basic_auth",
            "users: { inline_string: 'ann:hunter2' }".to_owned(),
        ),
        ("ext_authz", "metadata_context_namespaces: [a]".to_owned()),
        ("jwt_authn", jwt("local_jwks: { filename: /etc/keys }")),
        ("jwt_authn", jwt(secret)),
        (
            "jwt_authn",
            jwt(&format!("{PROVIDER}, subjects: {{ prefix: a }}")),
        ),
    ] {
        let imported = import_filter(kind, &fields).blocked_by("security");
        let filters = listener_filters(&imported);
        assert_eq!(
            filters[0]["authorize"],
            json!({"allow": []}),
            "{kind}: {fields}"
        );
        assert!(!format!("{:?}", imported.0).contains("hunter2"), "{kind}");
    }
}

#[test]
fn a_filter_without_effect_on_routing_or_security_does_not_block() {
    for (kind, fields) in [
        ("cache", "typed_config: {}"),
        ("grpc_stats", "emit_filter_state: true"),
        (
            "csrf",
            "filter_enabled: { default_value: { numerator: 0 } }",
        ),
        (
            "local_ratelimit",
            "token_bucket: { max_tokens: 1, fill_interval: 1s }",
        ),
        ("fault", "abort: { http_status: 503 }"),
        ("rbac", "rules: { action: LOG }"),
        ("router", "start_child_span: true"),
    ] {
        let imported = import_filter(kind, fields).complete().reports("input.yaml");
        assert_eq!(listener_filters(&imported), Value::Null, "{kind}");
    }
}

#[test]
fn an_unknown_condition_allows_less_and_denies_more() {
    let admin = "{ url_path: { path: { exact: /admin } } }";
    let unknown = "{ filter_state: { key: a } }";
    for principal in [unknown.to_owned(), format!("{{ not_id: {unknown} }}")] {
        for (action, expected) in [
            ("ALLOW", json!({"allow": []})),
            ("DENY", json!({"deny": [{"path": "/admin"}]})),
        ] {
            let imported = import_filter("rbac", &rbac(action, admin, &principal));
            let filters = listener_filters(&imported.blocked_by("principals[0]"));
            assert_eq!(
                filters,
                json!([{"authorize": expected}]),
                "{action} {principal}"
            );
        }
    }
}

#[test]
fn a_rule_on_the_peer_does_not_trust_x_forwarded_for() {
    let peer = "{ direct_remote_ip: { address_prefix: 10.0.0.0, prefix_len: 8 } }";
    let filter = filter("rbac", &rbac("ALLOW", "{ any: true }", peer));
    let config = route_config(&[REST], "");
    let imported = import_manager(&format!("http_filters: [{filter}], {config}")).complete();
    let allowed = json!([{"client_ips": ["10.0.0.0/8"]}]);
    assert_eq!(
        listener_filters(&imported)[0]["authorize"]["allow"],
        allowed
    );

    let fields = format!("xff_num_trusted_hops: 1, http_filters: [{filter}], {config}");
    let listener = import_manager(&fields).only("Listener");
    let trusts_header = listener["trusted_hops"].as_u64() > Some(0);
    assert!(!trusts_header || listener["filters"][0]["authorize"]["allow"] == json!([]));
}

#[test]
fn a_client_cannot_claim_what_envoy_would_have_set() {
    let internal = "{ header: { name: x-envoy-internal, exact_match: 'true' } }";
    let imported = import_filter("rbac", &rbac("ALLOW", "{ any: true }", internal));
    let filters = listener_filters(&imported.blocked_by("client_ips"));
    assert_eq!(filters, json!([{"authorize": {"allow": []}}]));
}

#[test]
fn a_route_that_replaces_a_filter_keeps_the_order_and_the_shared_rate_limit() {
    let bucket = format!("token_bucket: {{ max_tokens: 5, fill_interval: 1s }}, {ENFORCED}");
    let filters = [
        filter(
            "rbac",
            &rbac("DENY", "{ header: { name: x } }", "{ any: true }"),
        ),
        filter(
            "fault",
            "abort: { http_status: 500, percentage: { numerator: 1 } }",
        ),
        filter("local_ratelimit", &bucket),
    ];
    let own = overriding("/own", "rbac", "rbac: { rules: {} }");
    let off = overriding("/off", "local_ratelimit", "stat_prefix: a");
    let imported = import_filters(&filters, &[&own, &off, REST]).complete();
    // `authorize` by itself would also skip a filter for the listener's connections.
    let skipped = json!([["listener-authorize-1", "fault"], ["rate_limit"], null]);
    assert_eq!(each(&imported, "skip_filters"), skipped);
    let fault = &listener_filters(&imported)[1];
    assert_eq!(
        each(&imported, "filters")[0],
        json!([{"authorize": {"allow": []}}, fault])
    );
    imported.reports("share its bucket");
}

#[test]
fn jwt_rules_divide_a_route_or_else_apply_to_all_of_it() {
    let rules = |first: &str| {
        let jwt = format!(
            "providers: {{ p: {{ {PROVIDER} }} }}, rules: [{{ match: {{ {first} }} }}, \
             {{ match: {{ prefix: /api }}, requires: {{ provider_name: p }} }}]"
        );
        let route = "match: { prefix: /api }, route: { cluster: a }";
        let routes = [route, "match: { path: /api }, route: { cluster: b }"];
        import_filters(&[filter("jwt_authn", &jwt)], &routes)
    };
    let imported = rules("path: /api/status").complete();
    let matches = json!([{"path": "/api/status"}, {"path_regex": "/api.*"}, {"path": "/api"}]);
    assert_eq!(each(&imported, "match"), matches);
    assert_eq!(
        each(&imported, "skip_filters"),
        json!([["jwt"], null, null])
    );

    let imported = rules("safe_regex: { regex: '.*[.]css' }").blocked_by("rules[0]");
    assert_eq!(each(&imported, "skip_filters"), json!([null, null]));
    assert_eq!(listener_filters(&imported)[0]["jwt"]["issuer"], "a");
}

#[test]
fn any_origin_does_not_get_credentials() {
    let policy = "allow_origin_string_match: [{ prefix: '*' }], allow_credentials: true";
    let route = overriding("/", "cors", policy);
    let imported = import_filters(&[filter("cors", "")], &[&route]).blocked_by("credentials");
    let cors = &listener_filters(&imported)[0]["cors"];
    assert_eq!(
        (&cors["origins"], &cors["credentials"]),
        (&json!(["*"]), &Value::Null)
    );
}

#[test]
fn a_grpc_authorization_service_gets_a_routes_context() {
    let service = "grpc_service: { google_grpc: { target_uri: 'authz.test:9000' } }, \
                   with_request_body: { max_request_bytes: 1024 }, transport_api_version: V3";
    let settings = "check_settings: { context_extensions: { area: a }, \
                    disable_request_body_buffering: true }";
    let route = overriding("/", "ext_authz", settings);
    let imported = import_filters(&[filter("ext_authz", service)], &[&route]).complete();
    let authz = &listener_filters(&imported)[0]["ext_authz"];
    assert_eq!(authz["context_extensions"], json!({"area": "a"}));
    assert_eq!(
        (&authz["timeout"], &authz["body"]),
        (&json!("200ms"), &Value::Null)
    );
}

#[test]
fn compressors_become_one_filter() {
    let compressor = |library: &str, fields: &str| {
        let config = format!("{{ '@type': type.googleapis.com/v3.{library}, {fields} }}");
        filter(
            "compressor",
            &format!("compressor_library: {{ typed_config: {config} }}"),
        )
    };
    let filters = [compressor("Brotli", "quality: 11"), compressor("Gzip", "")];
    let imported = import_filters(&filters, &[REST]).complete();
    let compress = json!({"encodings": ["br", "gzip"], "min_size": "30B", "levels": {"br": 6}});
    assert_eq!(listener_filters(&imported), json!([{"compress": compress}]));
}

#[test]
fn an_api_key_is_hashed_and_a_route_admits_only_its_clients() {
    let keys = "credentials: [{ key: example-key, client: a }, { key: other, client: b }], \
                key_sources: [{ header: x-key }]";
    let route = overriding("/", "api_key_auth", "allowed_clients: [a]");
    let imported = import_filters(&[filter("api_key_auth", keys)], &[&route]).complete();
    let hash = "sha256:c018c41c1afaf2c0b66c64f97d0ee135657b699ad260f299234cd40a5d625e0e";
    assert_eq!(
        listener_filters(&imported)[0]["api_key"]["keys"],
        json!({"a": hash})
    );
}

#[test]
fn a_repeated_header_cannot_evade_a_denial_or_gain_access() {
    let guest = "{ header: { name: x, exact_match: guest } }";
    let inverted = "{ header: { name: x, exact_match: guest, invert_match: true } }";
    let negated = format!("{{ not_rule: {guest} }}");
    let (any_value, only_value) = (json!("(?:.*, )?guest(?:, .*)?"), json!("guest"));
    for (action, permission, pointer, expected) in [
        ("DENY", guest, "/deny/0/headers/0/regex", &any_value),
        ("ALLOW", inverted, "/allow/0/headers/0/regex", &any_value),
        (
            "ALLOW",
            &negated,
            "/allow/0/unless/headers/0/regex",
            &any_value,
        ),
        ("ALLOW", guest, "/allow/0/headers/0/exact", &only_value),
        ("DENY", inverted, "/deny/0/headers/0/exact", &only_value),
    ] {
        let imported = import_filter("rbac", &rbac(action, permission, "{ any: true }"));
        let filter = &listener_filters(&imported.complete())[0]["authorize"];
        assert_eq!(filter.pointer(pointer), Some(expected), "{filter}");
    }

    let anchored = "{ header: { name: x, safe_regex_match: { regex: '.*(^|;)guest' } } }";
    let imported = import_filter("rbac", &rbac("DENY", anchored, "{ any: true }"));
    let filters = listener_filters(&imported.blocked_by("repeated headers"));
    assert_eq!(filters, json!([{"authorize": {"deny": [{}]}}]));
}

#[test]
fn a_repeated_header_cannot_evade_a_routes_check_or_a_jwt_rule() {
    let matches = "match: { prefix: /, headers: [{ name: x, exact_match: guest }] }";
    let any_value = json!([{"name": "x", "regex": "(?:.*, )?guest(?:, .*)?"}]);
    let first = |imported: Imported| each(&imported.complete(), "match")[0]["headers"].clone();
    let forwards = format!("{matches}, route: {{ cluster: b }}");
    let checks = message("rbac", "rbac: { rules: {} }");
    let checks = format!("{forwards}, typed_per_filter_config: {{ rbac: {checks} }}");
    let refuses = format!("{matches}, direct_response: {{ status: 403 }}");
    let with_route = |route: &str| first(import_filters(&[filter("rbac", "")], &[route, REST]));
    assert_eq!(with_route(&checks), any_value);
    assert_eq!(with_route(&refuses), any_value);
    assert_eq!(
        with_route(&forwards),
        json!([{"name": "x", "exact": "guest"}])
    );

    let jwt = format!(
        "providers: {{ p: {{ {PROVIDER} }} }}, \
         rules: [{{ {matches}, requires: {{ provider_name: p }} }}]"
    );
    assert_eq!(first(import_filter("jwt_authn", &jwt)), any_value);
}

#[test]
fn a_host_is_denied_in_every_spelling_and_allowed_in_those_that_envoy_strips() {
    let host = "{ header: { name: ':authority', exact_match: a.test } }";
    let condition = |action: &str, stripping: &str| {
        let filter = filter("rbac", &rbac(action, host, "{ any: true }"));
        let config = route_config(&[REST], "");
        let fields = format!("http_filters: [{filter}], {config}, {stripping}");
        let filters = listener_filters(&import_manager(&fields).complete());
        filters[0]["authorize"][action.to_lowercase()][0]["headers"][0].clone()
    };
    assert_eq!(condition("DENY", "")["regex"], r"(?i)a\.test\.?(?::\d*)?");
    assert_eq!(condition("ALLOW", "")["exact"], "a.test");
    for (stripping, expected) in [
        ("strip_any_host_port: true", r"a\.test(?::\d+)?"),
        ("strip_matching_host_port: true", r"a\.test(?::0*443)?"),
        ("strip_trailing_host_dot: true", r"a\.test\.?"),
    ] {
        assert_eq!(condition("ALLOW", stripping)["regex"], expected);
    }
}

#[test]
fn grpc_web_is_converted_and_a_lost_filter_is_named() {
    let listener = import_filter("grpc_web", "").complete().only("Listener");
    assert_eq!(listener["filters"], json!([{ "grpc_web": {} }]));
    for kind in ["ext_proc", "grpc_json_transcoder"] {
        import_filter(kind, "").blocked_by(&format!("the filter `{kind}`"));
    }
}

#[test]
fn a_check_with_a_fixed_path_becomes_forward_auth() {
    let service = "http_service: { server_uri: { cluster: b }, path_override: /auth, \
                   authorization_request: { headers_to_add: \
                   [{ key: X-Forwarded-Uri, value: '%REQ(:PATH)%' }] } }";
    let listener = import_filter("ext_authz", service)
        .blocked_by("always sends GET")
        .only("Listener");
    let check = &listener["filters"][0]["ext_authz"];
    assert_eq!(
        [&check["protocol"], &check["path"]],
        ["forward_auth", "/auth"]
    );
}

#[test]
fn keys_are_fetched_from_the_address_of_their_cluster() {
    let fields = "providers: { a: { issuer: a, remote_jwks: { http_uri: \
                  { uri: 'http://localhost:8080/keys', cluster: b } } } }, \
                  rules: [{ match: { prefix: / }, requires: { provider_name: a } }]";
    let yaml = import_filter("jwt_authn", fields).complete().0.yaml;
    assert!(yaml.contains("http://10.0.0.1:80/keys"), "{yaml}");
}

#[test]
fn clearing_the_route_cache_blocks_only_if_routes_read_headers() {
    let fields = "clear_route_cache: true, http_service: { server_uri: { cluster: b } }";
    import_filter("ext_authz", fields).complete();
    let route = "match: { prefix: /, headers: [{ name: x-user }] }, route: { cluster: a }";
    let (check, routes) = (filter("ext_authz", fields), route_config(&[route], ""));
    import_manager(&format!("http_filters: [{check}], {routes}")).blocked_by("clear_route_cache");
}

#[test]
fn a_client_cannot_pass_a_filter_with_an_internal_header() {
    let header = "{ header: { name: x-admin, present_match: true } }";
    let anything = "{ any: true }";
    let except = format!("{{ not_id: {header} }}");
    let abort = "abort: { http_status: 503, percentage: { numerator: 100 } }";
    let config = route_config(&[REST], "").replace(
        "virtual_hosts",
        "internal_only_headers: [x-admin], virtual_hosts",
    );
    for filter in [
        filter("rbac", &rbac("ALLOW", anything, header)),
        filter("rbac", &rbac("DENY", anything, header)),
        filter(
            "rbac",
            &rbac("DENY", "{ url_path: { path: { prefix: /a } } }", &except),
        ),
        filter("fault", &format!("{abort}, headers: [{{ name: x-admin }}]")),
    ] {
        import_manager(&format!("http_filters: [{filter}], {config}"))
            .blocked_by("a condition reads this header");
    }
}
