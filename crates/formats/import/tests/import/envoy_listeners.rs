//! Envoy's listeners, filter chains and connection managers.

use serde_json::{Value, json};

use crate::envoy_fixtures::{
    Imported, chain, import_listener, listener, manager, server_tls, tcp_proxy, typed,
};

fn import_chains(chains: &[String]) -> Imported {
    import_listener(&listener(chains, ""))
}

fn import_manager(settings: &str) -> Imported {
    import_chains(&[chain("", &manager("a", settings), "")])
}

/// Each domain with the target or status of its first route.
fn served(imported: &Imported) -> Value {
    let mut served = json!({});
    for host in imported.all("VirtualHost") {
        let route = &host["routes"][0];
        for domain in host["domains"].as_array().unwrap() {
            served[domain.as_str().unwrap()] = route
                .get("to")
                .unwrap_or_else(|| &route["respond"]["status"])
                .clone();
        }
    }
    served
}

#[test]
fn the_client_address_comes_from_where_envoy_takes_it() {
    for (settings, hops) in [
        ("use_remote_address: true", Value::Null),
        (
            "use_remote_address: true, xff_num_trusted_hops: 2",
            json!(2),
        ),
        ("", json!(1)),
        ("xff_num_trusted_hops: 2", json!(3)),
    ] {
        assert_eq!(
            import_manager(settings).complete().only("Listener")["trusted_hops"],
            hops,
            "{settings}"
        );
    }
}

#[test]
fn a_rule_on_the_peer_cannot_be_met_by_a_header() {
    let office = "source_prefix_ranges: [{ address_prefix: 10.1.2.3, prefix_len: 8 }]";
    let found = import_chains(&[chain(office, &manager("a", ""), "")])
        .complete()
        .only("Listener");
    assert_eq!(found["trusted_hops"], Value::Null);
    assert_eq!(
        found["filters"][0]["authorize"],
        json!({ "allow": [{ "client_ips": ["10.0.0.0/8"] }] })
    );

    let behind_proxy = manager("a", "use_remote_address: true, xff_num_trusted_hops: 1");
    let imported =
        import_chains(&[chain(office, &behind_proxy, "")]).blocked_by("cannot check the address");
    assert!(imported.all("Listener").is_empty());
}

#[test]
fn timeouts_paths_and_headers_of_the_manager_are_converted() {
    let settings = "stream_idle_timeout: 0s, request_timeout: 30s, common_http_protocol_options: \
                    { idle_timeout: 60s }, \
                    path_with_escaped_slashes_action: UNESCAPE_AND_FORWARD, server_name: shop, \
                    always_set_request_id_in_response: true";
    let found = import_manager(settings).complete().only("Listener");
    assert_eq!(found["stream_idle_timeout"], "365d");
    assert_eq!(
        (&found["request_timeout"], &found["idle_timeout"]),
        (&json!("30s"), &json!("1m"))
    );
    assert_eq!(found["escaped_slashes"], "decode");
    assert_eq!(
        found["headers"],
        json!({ "response": { "set": { "server": "shop" } } })
    );
    assert_eq!(
        import_manager("").only("Listener")["escaped_slashes"],
        "keep"
    );
}

#[test]
fn chains_by_server_name_become_virtual_hosts() {
    let imported = import_chains(&[
        chain(
            "server_names: ['*.example']",
            &manager("a", ""),
            &server_tls("a", ""),
        ),
        chain(
            "server_names: [b.example]",
            &manager("b", ""),
            &server_tls("b", ""),
        ),
        chain("", &manager("c", ""), &server_tls("c", "")),
    ]);
    assert_eq!(
        served(&imported),
        json!({ "*.example": "a", "b.example": "b", "*": "c" })
    );
    let tls = &imported.complete().only("Listener")["tls"];
    assert_eq!(tls["certificates"].as_array().unwrap().len(), 3);
    assert_eq!(tls["certificates"][0]["certificate_chain"], "/c.pem");
}

#[test]
fn a_chain_that_needs_client_certificates_is_not_served_without_them() {
    let mutual = "validation_context: { trusted_ca: { filename: /ca.pem }, \
                  match_subject_alt_names: [{ exact: ops.example }] }";
    let admin = chain(
        "server_names: [admin.example]",
        &manager("b", ""),
        &server_tls("b", mutual),
    );
    let tls = &import_chains(std::slice::from_ref(&admin))
        .complete()
        .only("Listener")["tls"];
    assert_eq!(
        tls["client_certificate"]["subject_alt_names"],
        json!(["ops.example"])
    );
    assert_ne!(tls["client_certificate"]["mode"], "optional");
    assert_eq!(tls["strict_sni"], true);

    let imported = import_chains(&[chain("", &manager("a", ""), &server_tls("a", "")), admin]);
    assert_eq!(
        served(&imported.blocked_by("other TLS requirements")),
        json!({ "*": "a", "admin.example": 503 })
    );
}

#[test]
fn tls_is_optional_only_if_plaintext_gets_the_same_routes() {
    let secure = chain(
        "transport_protocol: tls",
        &manager("a", ""),
        &server_tls("a", ""),
    );
    let same = import_chains(&[chain("", &manager("a", ""), ""), secure.clone()]);
    assert_eq!(same.complete().only("Listener")["tls"]["mode"], "optional");

    let other = import_chains(&[chain("", &manager("b", ""), ""), secure.clone()])
        .blocked_by("other TLS requirements");
    assert_ne!(other.only("Listener")["tls"]["mode"], "optional");
    assert_eq!(served(&other), json!({ "*": "a" }));

    let revoking = server_tls("b", "validation_context: { crl: { filename: /crl.pem } }");
    let lost = import_chains(&[chain("", &manager("a", ""), &revoking), secure]).blocked_by("crl");
    assert_ne!(lost.only("Listener")["tls"]["mode"], "optional");
}

#[test]
fn passthrough_prefers_specific_chains_and_refuses_lost_ones() {
    let imported = import_chains(&[
        chain("server_names: [a.example]", &tcp_proxy("a"), ""),
        chain(
            "server_names: [a.example], application_protocols: [h2]",
            &tcp_proxy("b"),
            "",
        ),
        chain(
            "server_names: [guarded.example]",
            &[typed("ExtAuthz", ""), tcp_proxy("c")].join(", "),
            "",
        ),
        chain("", &tcp_proxy("c"), ""),
    ]);
    let found = imported.blocked_by("security").only("Listener");
    let targets: Vec<_> = found["routes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["to"].clone())
        .collect();
    assert_eq!(targets, ["b", "a", "not-imported"]);
    assert_eq!(
        (&found["protocol"], &found["to"]),
        (&json!("tls_passthrough"), &json!("c"))
    );
}

#[test]
fn passthrough_cannot_serve_clients_without_tls() {
    let named = chain("server_names: [a.example]", &tcp_proxy("a"), "");
    let secure = chain("transport_protocol: tls", &tcp_proxy("b"), "");
    for chains in [&[named.clone(), secure.clone()][..], &[secure]] {
        let found = import_chains(chains).complete().only("Listener");
        assert_eq!([&found["protocol"], &found["to"]], ["tls_passthrough", "b"]);
    }
    import_chains(&[named, chain("", &tcp_proxy("b"), "")]).blocked_by("clients without TLS");
}

#[test]
fn clients_of_a_lost_chain_do_not_fall_through() {
    let banned = chain(
        "source_prefix_ranges: [{ address_prefix: 10.0.0.0, prefix_len: 8 }]",
        "",
        "",
    );
    let found = import_chains(&[banned, chain("", &tcp_proxy("a"), "")])
        .complete()
        .only("Listener");
    assert_eq!(
        found["filters"][0]["authorize"],
        json!({ "deny": [{ "client_ips": ["10.0.0.0/8"] }] })
    );

    let for_one_name = "server_names: [a.example], source_prefix_ranges: { address_prefix: '::' }";
    import_chains(&[chain(for_one_name, "", ""), chain("", &tcp_proxy("a"), "")])
        .blocked_by("whole listener");

    let imported = import_chains(&[
        chain("source_type: EXTERNAL", "", ""),
        chain("", &tcp_proxy("a"), ""),
    ]);
    assert!(
        imported
            .blocked_by("source_type")
            .all("Listener")
            .is_empty()
    );
}

#[test]
fn every_address_gets_a_listener() {
    let more = format!(
        "additional_addresses: [{{ address: {{ socket_address: {{ address: '::', port_value: 443 \
         }} }} }}], listener_filters: [{}]",
        typed("ProxyProtocol", "")
    );
    let imported =
        import_listener(&listener(&[chain("", &manager("a", ""), "")], &more)).complete();
    let listeners = imported.all("Listener");
    assert_eq!(
        (&listeners[0]["bind"], &listeners[1]["bind"]),
        (&json!("0.0.0.0:443"), &json!("[::]:443"))
    );
    assert!(
        listeners
            .iter()
            .all(|it| it["proxy_protocol"] == "required")
    );
    assert_eq!(
        imported.only("VirtualHost")["listeners"],
        json!(["edge", "edge-2"])
    );
}

#[test]
fn a_udp_proxy_is_converted() {
    let action = typed("Route", "cluster: b");
    let proxy = typed(
        "UdpProxyConfig",
        &format!("idle_timeout: 9s, matcher: {{ on_no_match: {{ action: {action} }} }}"),
    );
    let text = listener(&[], &format!("listener_filters: [{proxy}]"))
        .replace("port_value", "protocol: UDP, port_value");
    let found = import_listener(&text).complete().only("Listener");
    assert_eq!(
        [&found["protocol"], &found["to"], &found["idle_timeout"]],
        ["udp", "b", "9s"]
    );
}

#[test]
fn logs_and_tracing_go_into_defaults() {
    let format = "path: /var/log/a.log, log_format: { text_format_source: { inline_string: \
                  \"%START_TIME(%Y)% %FILTER_STATE(x)% %RESPONSE_CODE%\\n\" } }";
    let filter = "filter: { status_code_filter: { comparison: { op: GE, value: { default_value: \
                  500, runtime_key: k } } } }";
    let log = typed("FileAccessLog", format).replacen("name: x", filter, 1);
    let provider = typed(
        "ZipkinConfig",
        "collector_cluster: c, collector_endpoint: /api/v2/spans",
    );
    let settings = format!(
        "access_log: [{log}], tracing: {{ provider: {provider}, random_sampling: {{ value: 2.5 }} \
         }}"
    );
    let imported = import_manager(&settings)
        .complete()
        .reports("%FILTER_STATE(x)% cannot be logged");
    let defaults = imported.only("Defaults");
    assert_eq!(
        defaults["access_log"]["format"],
        "%START_TIME(%Y)% - %RESPONSE_CODE%"
    );
    assert!(
        defaults["access_log"]["when"]
            .to_string()
            .contains("500-599"),
        "{defaults}"
    );
    assert_eq!(
        defaults["tracing"],
        json!({ "zipkin": "http://10.0.0.1:80/api/v2/spans", "sample_percent": 2.5 })
    );
    assert_eq!(
        imported.all("Cluster").len(),
        2,
        "the collector needs no Cluster"
    );

    let other = format!(
        "tracing: {{ provider: {} }}",
        typed("DatadogConfig", "collector_cluster: c")
    );
    assert!(
        import_manager(&other)
            .complete()
            .reports("no spans")
            .all("Defaults")
            .is_empty()
    );
}

#[test]
fn trusted_ranges_and_http2_limits_are_carried_over() {
    let ranges = "xff_trusted_cidrs: { cidrs: [{ address_prefix: 10.0.0.0, prefix_len: 8 }] }";
    let http2 = "{ max_concurrent_streams: 50, initial_stream_window_size: 268435456 }";
    let settings = format!(
        "original_ip_detection_extensions: [{}], http2_protocol_options: {http2}",
        typed("XffConfig", ranges)
    );
    let listener = import_manager(&settings).complete().only("Listener");
    assert_eq!(listener["trusted_proxies"], json!(["10.0.0.0/8"]));
    assert_eq!(listener["trusted_hops"], Value::Null);
    assert_eq!(listener["untrusted_forwarded_headers"], "keep");
    assert_eq!(
        listener["http2"],
        json!({ "max_concurrent_streams": 50, "max_stream_window_size": "32MiB" })
    );
}

#[test]
fn a_check_lacks_the_peer_certificate_only_on_a_tls_listener() {
    let filters = "http_filters: [{ name: envoy.ext_authz, config: { include_peer_certificate: \
                   true, http_service: { server_uri: { cluster: b } } } }]";
    import_manager(filters).complete();
    import_chains(&[chain("", &manager("a", filters), &server_tls("a", ""))])
        .blocked_by("include_peer_certificate");
}
