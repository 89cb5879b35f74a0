//! TLS passthrough listeners.

use proxy_config::compiled::{ClientHelloInfo, Protocol};
use proxy_config::{parse_documents, validate_config};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};
use proxy_inspect::graph::graph;

use crate::{compiled, named, set, texts, with};

const CLUSTERS: &str = "
{kind: Cluster, name: a, endpoints: [10.0.0.1:443]}
---
{kind: Cluster, name: b, endpoints: [10.0.0.2:443]}
";

fn listener(rest: &str) -> String {
    format!("{{kind: Listener, name: t, bind: ':443', protocol: tls_passthrough, {rest}}}")
}

#[test]
fn validates_passthrough_listeners() {
    let pair = "certificates: [{certificate_chain: /a, private_key: /b}]";
    for (text, expected) in [
        (
            listener(""),
            "routes: the listener has no target; add `routes`",
        ),
        (
            listener(&format!("to: a, tls: {{{pair}}}")),
            "tls: a tls_passthrough listener does not terminate TLS",
        ),
        (
            listener("to: a, headers: {request: {remove: [x]}}"),
            "headers: applies only to http listeners",
        ),
        (
            listener("routes: [{match: {}, to: a}]"),
            "routes[0].match: matches every connection",
        ),
        (
            listener("routes: [{to: a}]"),
            "routes[0]: `match` is missing",
        ),
        (
            listener("routes: [{match: {server_names: ['*']}, to: a}]"),
            "routes[0].match.server_names[0]: \"*\" is not a valid server name",
        ),
        (
            listener("routes: [{match: {server_names: ['10.0.0.1']}, to: a}]"),
            "routes[0].match.server_names[0]: \"10.0.0.1\" is not a valid server name",
        ),
        (
            listener("routes: [{match: {server_names: ['a.*']}, to: a}]"),
            "routes[0].match.server_names[0]: \"a.*\" is not a valid server name",
        ),
        (
            listener("routes: [{match: {server_names: [x.test, X.test.]}, to: a}]"),
            "routes[0].match.server_names[1]: `x.test` is given twice",
        ),
        (
            listener(
                "routes: [{match: {server_names: [x.test]}, to: a}, {match: {server_names: \
                 [y.test, x.test], alpn: [h2]}, to: b}]",
            ),
            "routes[1].match.server_names[1]: routes[0] already matches all connections for \
             `x.test`",
        ),
        (
            listener("routes: [{match: {alpn: [h2, h2]}, to: a}]"),
            "routes[0].match.alpn[1]: `h2` is given twice",
        ),
    ] {
        assert_reports(&text, expected);
    }
}

#[test]
fn other_listeners_reject_passthrough_routes_and_unknown_tls_modes() {
    let routes = "routes: [{match: {alpn: [x]}, to: a}]";
    let pair = "certificates: [{certificate_chain: /a, private_key: /b}]";
    for (fields, expected) in [
        (
            format!("protocol: tcp, to: a, {routes}"),
            "routes: only a tls_passthrough listener has routes; use `to`",
        ),
        (
            format!("protocol: http, {routes}"),
            "routes: an http listener has no routes; attach a VirtualHost to it",
        ),
        (
            format!("protocol: http, tls: {{mode: maybe, {pair}}}"),
            "tls.mode: ",
        ),
    ] {
        assert_reports(
            &format!("{{kind: Listener, name: t, bind: ':1', {fields}}}"),
            expected,
        );
    }
}

fn assert_reports(text: &str, expected: &str) {
    let lines = texts(&parse_documents("in", text).unwrap_err());
    assert!(
        lines.iter().any(|line| line.contains(expected)),
        "{expected}: {lines:#?}"
    );
}

#[test]
fn a_route_needs_its_cluster() {
    let missing = with(
        &set(CLUSTERS),
        &listener("to: a, routes: [{match: {alpn: [x]}, to: c}]"),
    );
    let errors = texts(&validate_config(&missing).unwrap_err());
    assert!(
        errors[0].contains("routes[0].to: there is no Cluster `c`"),
        "{errors:?}"
    );
}

fn routes() -> String {
    listener(
        "routes: [{match: {server_names: ['*.x.test']}, to: a}, {match: {server_names: [w.x.test], \
         alpn: [h2, h3]}, to: {a: 1, b: 3}}]",
    )
}

#[test]
fn routes_by_sni_and_explains_it() {
    let config = compiled(&with(&set(CLUSTERS), &routes())).config;
    let Protocol::TlsPassthrough(tls) = &config.listeners[&named("t")].protocol else {
        panic!()
    };
    let found = tls.routes.find(&ClientHelloInfo {
        server_name: Some("w.x.test"),
        offers: &|protocol| protocol == "h3",
    });
    assert_eq!((found, tls.to.is_none()), (Some(1), true));
    assert_eq!(tls.idle_timeout.unwrap().as_secs(), 3600);

    let health = |_: &_, _: &_| EndpointHealth::default();
    let explain_url =
        |url: &str| explain(&config, &ExplainRequest::get(url).unwrap(), &health).to_string();
    let text = explain_url("tls://W.x.test");
    for part in [
        "listener t (TLS passthrough 127.0.0.11:443)",
        "routes[1] w.x.test, alpn h2 or h3: no, unless the client offers that protocol",
        "routes[0] *.x.test: matches",
        "cluster a: 100.0 %",
        "=> routes[0] matches: the connection goes to a",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let text = explain_url("tls://other.test:443");
    assert!(
        text.contains("=> closed: no route matches the server name"),
        "{text}"
    );

    let drawn = graph(&config).to_text();
    assert!(
        drawn.contains("listener t TLS passthrough 127.0.0.11:443"),
        "{drawn}"
    );
    assert!(
        drawn.contains("route routes[1] w.x.test, alpn h2 or h3"),
        "{drawn}"
    );
    assert!(drawn.contains("cluster b (3/4)"), "{drawn}");

    // `to` catches the connections that match no route.
    let set = with(
        &set(CLUSTERS),
        &routes().replace("routes:", "to: b, routes:"),
    );
    let config = compiled(&set).config;
    let text = explain(
        &config,
        &ExplainRequest::get("tls://other.test").unwrap(),
        &health,
    )
    .to_string();
    assert!(
        text.contains("no route matches the server name: the connection goes to b"),
        "{text}"
    );
}

#[test]
fn a_cluster_change_updates_the_routes() {
    let before = with(&set(CLUSTERS), &routes());
    let after = with(
        &before,
        "{kind: Cluster, name: a, endpoints: [10.0.0.9:443]}",
    );
    let first = compiled(&before);
    let target = crate::node("n1", &[]);
    let next = proxy_config::compile(&after, &target, Some(&first), model::ConfigRevision(2));
    let Protocol::TlsPassthrough(tls) = &next.config.listeners[&named("t")].protocol else {
        panic!()
    };
    let cluster = tls.routes.routes()[0].to.choose(0);
    assert_eq!(
        cluster.cluster.endpoints[0].address.to_string(),
        "10.0.0.9:443"
    );
}
