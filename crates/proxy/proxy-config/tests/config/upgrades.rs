//! Protocol upgrades.

use proxy_config::compiled::Upgrades;
use proxy_config::parse_documents;
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{BASE, compiled, set, texts, with};

fn host(fields: &str) -> String {
    format!("{{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{{{fields}}}]}}")
}

/// The compiled upgrades of a route with these fields, and its explanation.
fn upgrades(fields: &str) -> (Upgrades, String) {
    let config = compiled(&with(&set(BASE), &host(fields))).config;
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let text = explain(&config, &request, &|_, _| EndpointHealth::default()).to_string();
    let routers = config.listeners.values().filter_map(|it| it.router());
    let hosts: Vec<_> = routers.flat_map(|router| router.virtual_hosts()).collect();
    (hosts[0].routes().next().unwrap().1.upgrades.clone(), text)
}

#[test]
fn a_list_of_upgrades_allows_only_those() {
    let (none, text) = upgrades("to: a, upgrades: []");
    assert!(none.is_empty() && !none.connect() && none.protocol("websocket").is_none());
    assert!(!text.contains("upgrades:"), "{text}");
    let (some, text) = upgrades("to: a, upgrades: [WebSocket, spdy/3.1, CONNECT]");
    assert!(!some.is_empty() && some.connect());
    assert_eq!(some.protocol("WEBSOCKET"), Some("websocket"));
    assert_eq!(some.protocol("SPDY/3.1"), Some("spdy/3.1"));
    // CONNECT is a method, not a protocol.
    assert_eq!(some.protocol("connect"), None);
    let part = "\nupgrades: websocket, spdy/3.1, connect\n";
    assert!(text.contains(part), "{text}");
}

#[test]
fn explain_shows_the_response_to_a_rejected_upgrade() {
    for (fields, connect, websocket) in [
        ("to: a", "respond 405", "matches: forward to"),
        ("to: a, upgrades: []", "respond 405", "respond 403"),
        (
            "to: a, upgrades: [connect, websocket]",
            "matches: forward to",
            "matches: forward to",
        ),
    ] {
        let config = compiled(&with(&set(BASE), &host(fields))).config;
        let outcome_of = |request: &ExplainRequest| {
            explain(&config, request, &|_, _| EndpointHealth::default()).outcome
        };
        let mut request = ExplainRequest::get("http://shop.test/").unwrap();
        request.headers = vec![
            ("Connection".into(), "keep-alive, Upgrade".into()),
            ("Upgrade".into(), "WebSocket".into()),
        ];
        assert!(
            outcome_of(&request).contains(websocket),
            "{}",
            outcome_of(&request)
        );
        request.headers.clear();
        request.method = "CONNECT".into();
        assert!(
            outcome_of(&request).contains(connect),
            "{}",
            outcome_of(&request)
        );
    }
}

#[test]
fn validates_upgrades() {
    for (fields, part) in [
        (
            "to: a, upgrades: [websocket, WEBSOCKET]",
            "routes[0].upgrades[1]: `websocket` is given twice",
        ),
        (
            "to: a, upgrades: [h2c]",
            "routes[0].upgrades[0]: `h2c` is negotiated per connection and cannot be proxied; \
             remove it",
        ),
        (
            "to: a, upgrades: ['web socket']",
            "routes[0].upgrades[0]: \"web socket\" is not a protocol name; write websocket",
        ),
        (
            "respond: {status: 200}, upgrades: [websocket]",
            "routes[0].upgrades: applies only to routes that forward; remove it, or set `to`",
        ),
    ] {
        let errors = parse_documents("in.yaml", &host(fields)).expect_err("the input is invalid");
        let found = texts(&errors);
        assert!(
            found.len() == 1 && found[0].contains(part),
            "{found:?} should have {part}"
        );
    }
}

#[test]
fn a_wildcard_allows_what_could_be_listed() {
    let fields = "to: a, upgrades: ['*']";
    let (any, _) = upgrades(fields);
    assert_eq!(any.protocol("DERP"), Some("DERP"));
    assert_eq!(any.protocol("WebSocket"), Some("websocket"));
    for name in [
        "h2c", "H2C", "h2c-14", "HTTP/2.0", "TLS/1.0", "connect", "a h2c", "",
    ] {
        assert_eq!(any.protocol(name), None, "{name}");
    }
    assert!(!any.connect());
}
