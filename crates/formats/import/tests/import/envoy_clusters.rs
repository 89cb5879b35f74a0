//! Envoy's clusters: endpoints, balancing, health, limits and TLS.

use serde_json::json;

use crate::envoy_fixtures::{cluster, endpoint, import_cluster, locality, typed};

#[test]
fn a_plain_cluster_keeps_envoys_defaults() {
    let imported = import_cluster(&cluster("web", "type: strict_dns, connect_timeout: 0.25s"));
    let expected = "kind: Cluster\nname: web\nendpoints: [\"10.0.0.1:80\"]\nhttp: h1\n\
                    balance: round_robin\nconnect_timeout: 250ms\n\
                    limits: { connections: 1024, pending: 1024 }\npanic_threshold: 50\n";
    assert_eq!(imported.0.yaml, expected);
    assert_eq!(imported.0.findings, []);
}

#[test]
fn weights_of_localities_are_divided_among_their_endpoints() {
    let localities = [
        locality(
            &[endpoint("a", "load_balancing_weight: 3"), endpoint("b", "")],
            "load_balancing_weight: 1",
        ),
        locality(
            &[
                endpoint("::1", ""),
                endpoint("c", "health_status: DRAINING"),
            ],
            "load_balancing_weight: 2, locality: { zone: z }",
        ),
        locality(&[endpoint("unweighted", "")], ""),
        locality(
            &[endpoint("spare", "")],
            "load_balancing_weight: 7, priority: 1",
        ),
    ];
    let text = format!(
        "{{ name: web, common_lb_config: {{ locality_weighted_lb_config: {{}} }}, \
         load_assignment: {{ endpoints: [{}] }} }}",
        localities.join(", ")
    );
    let yaml = import_cluster(&text).complete().0.yaml;
    for expected in [
        "{ address: \"a:80\", weight: 3 }",
        "- \"b:80\"",
        "{ address: \"[::1]:80\", weight: 8, zone: z }",
        "{ address: \"spare:80\", priority: 1 }",
    ] {
        assert!(yaml.contains(expected), "{expected}\n{yaml}");
    }
    assert!(
        !yaml.contains("c:80") && !yaml.contains("unweighted"),
        "{yaml}"
    );
}

#[test]
fn health_checks_outliers_and_limits_keep_their_meaning() {
    let settings = "
        health_checks: [{ timeout: 1s, interval: 5s, unhealthy_threshold: 3, healthy_threshold: 1,
          http_health_check: { path: /up, expected_statuses: [{ start: 200, end: 205 }] } }],
        outlier_detection: { consecutive_5xx: 2, enforcing_consecutive_5xx: 0, consecutive_gateway_failure: 3,
          enforcing_consecutive_gateway_failure: 100, failure_percentage_threshold: 50 },
        circuit_breakers: { thresholds: [{ priority: HIGH, max_connections: 9 }, { max_connections: 5, max_retries: 2 }] },
        common_lb_config: { healthy_panic_threshold: {} },
        lb_policy: RING_HASH, ring_hash_lb_config: { minimum_ring_size: 64 },
        lb_subset_config: { fallback_policy: ANY_ENDPOINT, subset_selectors: [{ keys: [version] }] }";
    let found = import_cluster(&cluster("web", &settings.replace('\n', " ")))
        .complete()
        .only("Cluster");
    assert_eq!(found["probe"]["healthy_statuses"], json!(["200-204"]));
    assert_eq!(found["probe"]["hold_new_endpoints"], true);
    assert_eq!(
        found["outlier"],
        json!({ "consecutive_5xx": 0, "consecutive_gateway_failure": 3 })
    );
    assert_eq!(
        found["limits"],
        json!({ "connections": 5, "pending": 1024, "retries": 2, "retry_budget": 0 })
    );
    assert_eq!(
        (&found["panic_threshold"], &found["minimum_ring_size"]),
        (&json!(0), &json!(64))
    );
    assert_eq!(
        found["subsets"],
        json!({ "keys": [["version"]], "fallback": "any" })
    );
}

#[test]
fn the_http_version_is_read_from_both_places() {
    let options = "typed_extension_protocol_options: { \
                   envoy.extensions.upstreams.http.v3.HttpProtocolOptions: \
                   { explicit_http_config: { http2_protocol_options: {} } } }";
    for settings in [options, "http2_protocol_options: {}"] {
        assert_eq!(
            import_cluster(&cluster("web", settings))
                .complete()
                .only("Cluster")["http"],
            "h2"
        );
    }
}

fn with_validation(context: &str) -> String {
    let common =
        format!("sni: api.example, common_tls_context: {{ validation_context: {{ {context} }} }}");
    let tls = typed("UpstreamTlsContext", &common);
    let socket = typed(
        "ProxyProtocolUpstreamTransport",
        &format!("config: {{ version: V2 }}, transport_socket: {tls}"),
    );
    cluster("web", &format!("transport_socket: {socket}"))
}

#[test]
fn upstream_tls_is_converted_inside_the_proxy_protocol() {
    let context = "trusted_ca: { filename: certs/ca.pem }, \
                   match_typed_subject_alt_names: [{ san_type: URI, matcher: { prefix: \
                   'spiffe://mesh/' } }]";
    let imported = import_cluster(&with_validation(context)).complete();
    let found = imported
        .reports("copy the file to \"/etc/skein/certs/ca.pem\"")
        .only("Cluster");
    assert_eq!(found["proxy_protocol"], "v2");
    assert_eq!(
        found["tls"],
        json!({ "trusted_ca": "/etc/skein/certs/ca.pem", "sni": "api.example", "subject_alt_names": ["spiffe://mesh/*"] })
    );
    import_cluster(&with_validation(""))
        .complete()
        .reports("always verifies");
}

#[test]
fn a_cluster_whose_tls_checks_are_lost_has_no_endpoints() {
    for (check, field) in [
        ("crl: { filename: /crl.pem }", "crl"),
        ("verify_certificate_spki: [abc]", "verify_certificate_spki"),
        (
            "match_subject_alt_names: [{ suffix: .example }]",
            "match_subject_alt_names",
        ),
        (
            "match_typed_subject_alt_names: [{ san_type: EMAIL, matcher: { exact: a.example } }]",
            "match_typed",
        ),
    ] {
        let imported = import_cluster(&with_validation(&format!(
            "trusted_ca: {{ filename: /ca.pem }}, {check}"
        )));
        let yaml = imported.blocked_by(field).0.yaml;
        assert!(!yaml.contains("10.0.0.1"), "{yaml}");
    }
}

#[test]
fn unsupported_discovery_and_unknown_fields_block() {
    import_cluster("{ name: web, type: ORIGINAL_DST }").blocked_by("original destination");
    import_cluster(&cluster("web", "lb_polcy: RANDOM")).blocked_by("lb_polcy");
    import_cluster(&[cluster("web", ""), cluster("web", "")].join(", "))
        .blocked_by("defined twice");
}

#[test]
fn a_dns_cluster_keeps_its_address_family() {
    for (fields, family) in [
        ("", json!("v6_preferred")),
        ("dns_lookup_family: V4_ONLY", json!("v4_only")),
        ("dns_lookup_family: ALL", json!(null)),
    ] {
        let text =
            cluster("a", &format!("type: STRICT_DNS, {fields}")).replace("10.0.0.1", "a.test");
        assert_eq!(
            import_cluster(&text).complete().only("Cluster")["dns_family"],
            family
        );
    }
}

#[test]
fn unverified_tls_to_a_private_name_blocks() {
    for name in ["", "api", "api.shop.svc.cluster.local"] {
        import_cluster(&cluster("a", &format!("tls_context: {{ sni: '{name}' }}")))
            .blocked_by("the system's CAs");
    }
}

#[test]
fn a_field_beside_its_replacement_has_no_effect() {
    let socket = typed("UpstreamTlsContext", "sni: new.test");
    let fields = format!("tls_context: {{ sni: old.test }}, transport_socket: {socket}");
    let imported = import_cluster(&cluster("a", &fields))
        .complete()
        .reports("`transport_socket` takes precedence");
    assert_eq!(imported.only("Cluster")["tls"]["sni"], "new.test");
}

#[test]
fn a_check_that_selects_a_primary_keeps_its_port_and_payloads() {
    let import = |ports: [u16; 2]| {
        let endpoints = [("a", ports[0]), ("b", ports[1])].map(|(host, port)| {
            format!(
                "{{ endpoint: {{ health_check_config: {{ port_value: {port} }}, \
                 address: {{ socket_address: {{ address: {host}, port_value: 80 }} }} }} }}"
            )
        });
        import_cluster(&format!(
            "{{ name: db, load_assignment: {{ endpoints: [{}] }}, \
             close_connections_on_host_health_failure: true, \
             common_lb_config: {{ healthy_panic_threshold: {{}} }}, \
             health_checks: [{{ tcp_health_check: \
             {{ send: {{ text: '0010' }}, receive: [{{ binary: T0s= }}] }} }}] }}",
            locality(&endpoints, "")
        ))
    };
    let expected = json!({
        "steps": [{"send_hex": "0010"}, {"expect_hex": "4f4b"}],
        "port": 8008, "hold_new_endpoints": true, "fail_closed": true, "close_sessions": true,
    });
    assert_eq!(
        import([8008, 8008]).complete().only("Cluster")["probe"],
        expected
    );
    assert_eq!(import([8008, 8009]).only("Cluster")["probe"]["tcp"], true);
}
