//! Upstream connection settings and the PROXY protocol.

use std::time::Duration;

use proxy_config::compiled::{ConnectionKeepalive, Connections, TcpKeepalive};
use proxy_config::parse_documents;
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{BASE, compiled, named, set, texts, with};

fn cluster(fields: &str) -> String {
    format!("{{kind: Cluster, name: b, endpoints: ['10.0.0.1:80'], {fields}}}")
}

#[test]
fn connection_limits_are_compiled_and_explained() {
    let bare = compiled(&with(&set(BASE), &cluster("")));
    let expected = Connections::default();
    assert_eq!(bare.config.clusters[&named("b")].connections, expected);
    let given = compiled(&with(
        &set(BASE),
        &cluster(
            "connections: {max_requests_per_connection: 1000, max_connection_duration: 10m,
              tcp_keepalive: {keepalive_time: 5m, keepalive_interval: 15s, keepalive_probes: 3}}",
        ),
    ));
    let expected = Connections {
        max_requests: Some(1000),
        max_duration: Some(Duration::from_secs(600)),
        tcp_keepalive: Some(TcpKeepalive {
            time: Some(Duration::from_secs(300)),
            interval: Some(Duration::from_secs(15)),
            probes: Some(3),
        }),
        keepalive: None,
    };
    assert_eq!(given.config.clusters[&named("b")].connections, expected);
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let text = explain(&given.config, &request, &|_, _| EndpointHealth::default()).to_string();
    let part = ", at most 1000 requests per connection, max connection duration 10m\n";
    assert!(text.contains(part), "{text}\nshould have {part}");
}

#[test]
fn http2_keepalive_is_compiled_and_explained() {
    let pings = "http: h2, connections: {connection_keepalive: {interval: 30s, timeout: 5s}}";
    let given = compiled(&with(&set(BASE), &cluster(pings)));
    let expected = ConnectionKeepalive {
        interval: Duration::from_secs(30),
        timeout: Duration::from_secs(5),
    };
    let connections = &given.config.clusters[&named("b")].connections;
    assert_eq!(connections.keepalive, Some(expected));
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let text = explain(&given.config, &request, &|_, _| EndpointHealth::default()).to_string();
    assert!(
        text.contains(", HTTP/2 PING every 30s with timeout 5s"),
        "{text}"
    );
}

#[test]
fn validates_connection_settings() {
    for (fields, part) in [
        (
            "max_requests_per_connection: 0",
            "connections.max_requests_per_connection: value is 0; set at least 1",
        ),
        (
            "max_connection_duration: 0s",
            "connections.max_connection_duration: duration is zero",
        ),
        (
            "connection_keepalive: {interval: 30s, timeout: 5s}",
            "connections.connection_keepalive: HTTP/1.1 has no PING; use `tcp_keepalive`, or \
             `http: h2`",
        ),
        (
            "connection_keepalive: {interval: 0s, timeout: 5s}}, http: h2, limits: {",
            "connections.connection_keepalive.interval: duration is zero",
        ),
        (
            "connection_keepalive: {interval: 1s, timeout: 0s}}, http: h2, limits: {",
            "connections.connection_keepalive.timeout: duration is zero",
        ),
        (
            "tcp_keepalive: {keepalive_time: 1500ms}",
            "connections.tcp_keepalive.keepalive_time: not supported by the kernel; set whole",
        ),
        (
            "tcp_keepalive: {keepalive_interval: 10h}",
            "connections.tcp_keepalive.keepalive_interval: not supported by the kernel",
        ),
        (
            "tcp_keepalive: {keepalive_probes: 128}",
            "connections.tcp_keepalive.keepalive_probes: out of range",
        ),
    ] {
        let text = cluster(&format!("connections: {{{fields}}}"));
        let errors = parse_documents("in.yaml", &text).expect_err("the input is invalid");
        let found = texts(&errors);
        assert!(
            found.len() == 1 && found[0].contains(part),
            "{found:?} should have {part}"
        );
    }
}

#[test]
fn proxy_protocol_is_validated_compiled_and_explained() {
    let listener = |word: &str| {
        format!("{{kind: Listener, name: l, bind: ':1', protocol: http, proxy_protocol: {word}}}")
    };
    let cluster =
        |more: &str| format!("{{kind: Cluster, name: c, endpoints: [10.0.0.1:1], {more}}}");
    for (text, expected) in [
        (listener("maybe"), "proxy_protocol: "),
        (listener("{}"), "proxy_protocol: `mode` is missing"),
        (
            listener("{mode: required, trusted_sources: []}"),
            "proxy_protocol.trusted_sources: the list is empty",
        ),
        (
            listener("{mode: required, trusted_sources: [10.0.0.1/8]}"),
            "the range starts at 10.0.0.0: write 10.0.0.0/8",
        ),
        (
            listener("{mode: required, trusted_sources: ['::1', '::1']}"),
            "proxy_protocol.trusted_sources[1]: `::1` is given twice",
        ),
        (cluster("proxy_protocol: v3"), "proxy_protocol: "),
        (
            cluster("proxy_protocol: v1, http: h2"),
            "proxy_protocol: an HTTP/2 connection carries requests of many clients",
        ),
    ] {
        let errors = texts(&parse_documents("in", &text).unwrap_err());
        assert!(errors[0].contains(expected), "{expected}: {errors:?}");
    }
    // The short form is canonical where it suffices.
    for (written, kept) in [
        ("required", "proxy_protocol: required"),
        ("{mode: optional}", "proxy_protocol: optional"),
        (
            "{mode: optional, trusted_sources: [10.0.0.0/8]}",
            "- 10.0.0.0/8",
        ),
    ] {
        let resource = parse_documents("in", &listener(written)).unwrap().remove(0);
        let yaml = resource.to_yaml();
        assert!(yaml.contains(kept), "{yaml}");
        assert_eq!(parse_documents("in", &yaml).unwrap()[0], resource);
    }
    let set = set(&format!(
        "{{kind: Listener, name: l, bind: ':1', protocol: tcp, to: c}}\n---\n{}",
        cluster("proxy_protocol: v2, probe: {tcp: true}")
    ));
    let config = compiled(&set).config;
    let version = proxy_config::compiled::ProxyProtocolVersion::V2;
    let known = &config.clusters[&named("c")];
    assert_eq!(known.probe.as_ref().unwrap().proxy_protocol, Some(version));
    let health = |_: &_, _: &_| EndpointHealth::default();
    let request = ExplainRequest::get("tcp://x:1").unwrap();
    let text = explain(&config, &request, &health).to_string();
    assert!(text.contains(", PROXY protocol v2"), "{text}");
    let over = with(
        &set,
        "{kind: Listener, name: u, bind: ':1', protocol: udp, to: c}",
    );
    let errors = texts(&proxy_config::validate_config(&over).unwrap_err());
    assert!(
        errors[0].contains("Cluster/c has `proxy_protocol`"),
        "{errors:?}"
    );
}
