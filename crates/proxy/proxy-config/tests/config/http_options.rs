//! Upstream HTTP options, and fields that only stored config may still have.

use proxy_config::{parse_value, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use super::*;

fn errors(text: &str) -> Vec<String> {
    texts(&parse_documents("in.yaml", text).unwrap_err())
}

fn stored_host(fields: &str) -> ConfigSet {
    let value = format!(
        r#"{{"schema":1,"kind":"VirtualHost","name":"old","domains":["old.test"],{fields}}}"#
    );
    ConfigSet::from_pairs([("/skein/config/default/VirtualHost/old", value, 1)])
}

#[test]
fn an_ignored_field_is_reported_but_stored_config_with_it_still_applies() {
    let stored = stored_host(
        r#""routes":[
            {"match":{"path":"/a"},"respond":{"status":200},"grpc_timeout_max":"1s"},
            {"redirect":{"path":"/a"},"headers":{"request":{"remove":["x"]},"response":{"remove":["y"]}}}]"#,
    );
    let old = stored.resources().next().unwrap();
    let remedy = "applies only to routes that forward; remove it, or set `to`";
    assert_eq!(
        texts(&old.ignored_fields()),
        [
            format!("VirtualHost/old: routes[0].grpc_timeout_max: {remedy}"),
            format!("VirtualHost/old: routes[1].headers.request: {remedy}"),
        ]
    );
    parse_value(&old.key(), &old.canonical_json()).unwrap();
    let next = with(&stored, BASE);
    validate_config(&stored).unwrap().next(&next).unwrap();
    assert!(compiled(&next).rejected.is_empty());
    assert!(
        set(BASE)
            .resources()
            .all(|it| it.ignored_fields().is_empty())
    );
}

#[test]
fn an_expected_redirect_holds_in_either_spelling_of_its_path() {
    for (url, matches) in [
        ("/a~b?q", true),
        ("/a%7Eb?q", true),
        ("/a~c?q", false),
        ("/a~b", false),
    ] {
        let stored = stored_host(&format!(
            r#""routes":[{{"redirect":{{"host":"new.test"}}}}],
               "expect":[{{"get":"/a%7Eb?q","redirect":"http://new.test{url}"}}]"#
        ));
        assert_eq!(validate_config(&stored).is_ok(), matches, "{url}");
    }
}

#[test]
fn rejects_invalid_http_options() {
    for (fields, path) in [
        ("max_response_head_size: 2MiB", "max_response_head_size"),
        ("max_response_headers: 0", "max_response_headers"),
        ("max_response_headers: 10001", "max_response_headers"),
        ("http2: {max_concurrent_streams: 5}", "http2"),
        (
            "http: h2, http2: {max_concurrent_streams: 0}",
            "http2.max_concurrent_streams",
        ),
        (
            "http: h2, http2: {initial_stream_window_size: 1KiB}",
            "http2.initial_stream_window_size",
        ),
        (
            "http: h2, http2: {initial_stream_window_size: 2MiB, max_stream_window_size: 1MiB}",
            "http2.max_stream_window_size",
        ),
        ("limits: {tunnels: 0}", "limits.tunnels"),
        (
            "http: h2, preserve_header_case: true",
            "preserve_header_case",
        ),
    ] {
        let found = errors(&format!(
            "{{kind: Cluster, name: a, endpoints: [10.0.0.1:80], {fields}}}"
        ));
        assert!(
            found[0].starts_with(&format!("Cluster/a: {path}: ")),
            "{found:?}"
        );
    }
    let found =
        errors("{kind: Listener, name: l, bind: ':1', protocol: tcp, to: a, lenient_urls: true}");
    assert!(
        found[0].starts_with("Listener/l: lenient_urls: "),
        "{found:?}"
    );
}

#[test]
fn explain_follows_the_url_rules_and_knows_where_the_timeout_ends() {
    let explained = |defaults: &str, path: &str| {
        let config = compiled(&with(
            &set(BASE),
            &format!("{{kind: Defaults, {defaults}}}"),
        ))
        .config;
        let request = ExplainRequest::get(&format!("http://shop.test{path}")).unwrap();
        explain(&config, &request, &|_, _| EndpointHealth::default())
    };
    assert!(
        explained("lenient_urls: false", "/a?é")
            .outcome
            .ends_with("see `lenient_urls`")
    );
    assert!(
        explained("escaped_slashes: refuse", "/a%2fb")
            .outcome
            .ends_with("see `escaped_slashes`")
    );
    let lenient = explained("", "/a/é%");
    assert_eq!(lenient.path, "/a/%C3%A9%25");
    assert!(lenient.to_string().contains("URLs may have raw UTF-8"));
    assert!(lenient.chosen.unwrap().timeout_ends_at_head);
    let explicit = explained("route_timeout: 15s", "/").chosen;
    assert!(!explicit.unwrap().timeout_ends_at_head);
}

#[test]
fn explain_shows_the_http_options_and_tunnel_limit_of_a_cluster() {
    let cluster = "{kind: Cluster, name: b, endpoints: [10.0.0.2:80], limits: {connections: 9}, \
                   preserve_header_case: true, forward_expect: true, max_response_head_size: 1MiB}";
    let config = compiled(&with(&set(BASE), cluster)).config;
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let text = explain(&config, &request, &|_, _| EndpointHealth::default()).to_string();
    let line = "  at most 65536 tunnels, which count as connections too; response heads of at most \
                1MiB and 1000 fields; header case is preserved; Expect is forwarded\n";
    assert!(text.contains(line), "{text}");
}
