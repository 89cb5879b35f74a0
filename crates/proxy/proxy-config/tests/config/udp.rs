//! UDP listeners and Unix sockets.

use proxy_config::compiled::Protocol;
use proxy_config::{parse_documents, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};
use proxy_inspect::graph::graph;

use crate::{compiled, named, set, texts, with};

const BASE: &str = "
{kind: Listener, name: u, bind: ':53', protocol: udp, to: a}
---
{kind: Listener, name: t, bind: ':53', protocol: tcp, to: b}
---
{kind: Cluster, name: a, endpoints: [10.0.0.1:53]}
---
{kind: Cluster, name: b, endpoints: ['unix:/run/b.sock']}
";

#[test]
fn rejects_settings_that_udp_cannot_support() {
    let pair = "certificates: [{certificate_chain: /a, private_key: /b}]";
    for (rest, expected) in [
        ("", "to: a udp listener needs a target"),
        (
            &*format!("to: a, tls: {{{pair}}}"),
            "tls: not supported over UDP",
        ),
        (
            "to: a, proxy_protocol: required",
            "proxy_protocol: not supported over UDP",
        ),
        (
            "to: a, headers: {request: {remove: [x]}}",
            "headers: applies only to http listeners",
        ),
        (
            "to: a, routes: [{match: {alpn: [x]}, to: a}]",
            "routes: only a tls_passthrough listener",
        ),
    ] {
        let text = format!("{{kind: Listener, name: u, bind: ':53', protocol: udp, {rest}}}");
        let errors = texts(&parse_documents("in", &text).unwrap_err());
        assert!(
            errors.iter().any(|it| it.contains(expected)),
            "{expected}: {errors:#?}"
        );
    }
    for (change, expected) in [
        (
            "{kind: Listener, name: u, bind: ':53', protocol: udp, to: b}",
            "Listener/u: to: Cluster/b has Unix sockets, which a udp listener cannot use",
        ),
        (
            "{kind: Cluster, name: a, endpoints: [10.0.0.1:53], tls: {sni: x.test}}",
            "Listener/u: to: Cluster/a has `tls`, which a udp listener cannot use",
        ),
        (
            "{kind: Listener, name: v, bind: '0.0.0.0:53', protocol: udp, to: a}",
            "`0.0.0.0:53` is taken by Listener/u",
        ),
        (
            "{kind: Listener, name: v, bind: '0.0.0.0:53', protocol: tcp, to: a}",
            "`0.0.0.0:53` is taken by Listener/t",
        ),
    ] {
        let errors = texts(&validate_config(&with(&set(BASE), change)).unwrap_err());
        assert!(errors[0].contains(expected), "{expected}: {errors:#?}");
    }
    let bad = "{kind: Cluster, name: b, endpoints: ['unix:/b'], tls: {}}";
    let errors = texts(&parse_documents("in", bad).unwrap_err());
    assert!(
        errors[0].contains("tls.sni: a Unix socket has no name"),
        "{errors:?}"
    );
    let twice = "{kind: Cluster, name: b, endpoints: ['unix:/b', {address: 'unix:/b', weight: 2}]}";
    let errors = texts(&parse_documents("in", twice).unwrap_err());
    assert!(
        errors[0].contains("endpoints[1]: `unix:/b` is given twice"),
        "{errors:?}"
    );
}

#[test]
fn tcp_and_udp_listeners_can_share_a_port() {
    let config = compiled(&set(BASE)).config;
    let Protocol::Udp(udp) = &config.listeners[&named("u")].protocol else {
        panic!()
    };
    assert_eq!(udp.idle_timeout.unwrap().as_secs(), 60);
    let health = |_: &_, _: &_| EndpointHealth::default();
    let explain_url =
        |url: &str| explain(&config, &ExplainRequest::get(url).unwrap(), &health).to_string();
    let text = explain_url("udp://x:53");
    assert!(text.contains("listener u (udp 127.0.0.11:53)"), "{text}");
    assert!(text.contains("timeout 1m\n"), "{text}");
    let text = explain_url("tcp://x:53");
    assert!(text.contains("listener t (tcp 127.0.0.11:53)"), "{text}");
    assert!(text.contains("  unix:/run/b.sock weight 1"), "{text}");
    let text = explain_url("udp://x:54");
    assert!(
        text.contains("no listener of this node has UDP port 54"),
        "{text}"
    );
    let drawn = graph(&config).to_text();
    assert!(drawn.contains("listener u udp 127.0.0.11:53"), "{drawn}");
    assert!(drawn.contains("endpoint unix:/run/b.sock"), "{drawn}");
    let cluster = &config.clusters[&named("b")];
    // The synthetic address is in the discard-only prefix.
    assert!(
        cluster.endpoints[0]
            .address
            .to_string()
            .starts_with("[100::")
    );
}

#[test]
fn http3_needs_tls_and_its_udp_port() {
    let listener = |rest| format!("{{kind: Listener, name: t, bind: ':53', {rest}}}");
    for (rest, expected) in [
        ("protocol: http, http3: true", "add `tls`"),
        (
            "protocol: tcp, to: a, http3: true",
            "only to http listeners",
        ),
        (
            "protocol: http, http3_advertised_port: 1",
            "add `http3: true`",
        ),
        (
            "protocol: http, tls: internal, http3: true, proxy_protocol: required",
            "PROXY header",
        ),
    ] {
        let errors = texts(&parse_documents("in", &listener(rest)).unwrap_err());
        assert!(errors.concat().contains(expected), "{errors:#?}");
    }
    let change = listener("protocol: http, tls: internal, http3: true");
    let errors = texts(&validate_config(&with(&set(BASE), &change)).unwrap_err());
    assert!(
        errors.concat().contains("UDP port 53 is taken"),
        "{errors:#?}"
    );
}
