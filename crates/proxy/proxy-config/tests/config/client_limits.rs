//! Routes by client address, and the settings that limit one client.

use proxy_config::{parse_documents, parse_value, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{BASE, compiled, set, texts, with};

const OFFICE: &str = "{match: {client_ips: [10.0.0.0/8]}, to: a}";

fn host(fields: &str) -> String {
    format!("{{kind: VirtualHost, name: shop, domains: [shop.test], {fields}}}")
}

/// The errors, or else the warnings.
fn diagnostics(document: &str) -> String {
    let checked = parse_documents("in.yaml", document)
        .and_then(|_| validate_config(&with(&set(BASE), document)));
    texts(&checked.map_or_else(|errors| errors, |it| it.warnings())).join("\n")
}

#[test]
fn only_a_route_within_the_ranges_of_an_earlier_one_is_shadowed() {
    for (range, is_shadowed) in [
        ("10.1.0.0/16", true),
        ("10.0.0.0/7", false),
        ("10.0.0.1, '::1'", false),
    ] {
        let second = OFFICE.replace("10.0.0.0/8", range);
        let found = diagnostics(&host(&format!("routes: [{OFFICE}, {second}, {{to: b}}]")));
        assert_eq!(found.contains("routes[1]"), is_shadowed, "{found}");
        assert!(!found.contains("routes[2]"), "{found}");
    }
}

#[test]
fn errors_name_their_cause() {
    let expect = |ip| {
        host(&format!(
            "routes: [{OFFICE}], expect: [{{get: /, client_ip: '{ip}', to: a}}]"
        ))
    };
    assert_eq!(diagnostics(&expect("::ffff:10.0.0.1")), "");
    let key = format!("api_key: {{keys: {{a: 'sha256:{}'}}}}", "a".repeat(64));
    let limit = "rate_limit: {concurrent: 1, by: user}";
    let udp = "{kind: Listener, name: u, bind: ':1', protocol: udp, to: a, connections_per_client: {max: 0}}";
    for (document, expected) in [
        (expect("11.0.0.1"), "GET / from 11.0.0.1 should go to a"),
        (expect("10.0.0.0/8"), "is not an IP address"),
        (
            host("routes: [{match: {client_ips: []}, to: a}]"),
            "no client can match",
        ),
        (
            host(&format!("routes: [to: a], filters: [{limit}, {key}]")),
            "this needs the user",
        ),
        (udp.to_owned(), "not supported over UDP"),
        (udp.replace("udp", "tcp"), "max: value is 0"),
    ] {
        let found = diagnostics(&document);
        assert!(found.contains(expected), "{document}: {found}");
    }
}

#[test]
fn stored_settings_parse() {
    let key = &parse_documents("in.yaml", &host("routes: [to: a]")).unwrap()[0]
        .id()
        .key();
    let value =
        br#"{"kind": "VirtualHost", "name": "shop", "domains": ["a"], "routes": [{"to": "a"}],
        "filters": [{"rate_limit": {"requests": 1, "per": "1s", "by": ["route", "user"]}}],
        "expect": [{"get": "/", "client_ip": "::1", "to": "a"}]}"#;
    parse_value(key, value).unwrap();
}

#[test]
fn explain_uses_the_given_client_but_no_untrusted_header() {
    let config = compiled(&with(&set(BASE), &host(&format!("routes: [{OFFICE}]")))).config;
    let mut request = ExplainRequest::get("http://shop.test/").unwrap();
    request
        .headers
        .push(("x-forwarded-for".into(), "10.0.0.1".into()));
    for (client, expected) in [
        ("", "the client's address is unknown"),
        ("11.0.0.1", "the client 11.0.0.1 is not in 10.0.0.0/8"),
        ("10.0.0.1", "routes[0] matches"),
    ] {
        request.client_ip = client.parse().ok();
        let text = explain(&config, &request, &|_, _| EndpointHealth::default()).to_string();
        assert!(text.contains(expected), "{text}");
    }
}
