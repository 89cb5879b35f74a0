//! Load balancing: policies, hashing, slow start, priorities and zones.

use std::time::Duration;

use proxy_config::compiled::{Balance, HashOn, HashPolicy, NewCookie, SlowStart};
use proxy_config::parse_documents;
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

use crate::{BASE, compiled, named, node, set, with};

#[test]
fn every_balancer_has_a_keyword() {
    for balance in [
        Balance::RoundRobin,
        Balance::Random,
        Balance::LeastRequest,
        Balance::PeakEwma,
        Balance::RingHash,
        Balance::Maglev,
        Balance::IpHash,
    ] {
        let word = balance.as_str();
        let text = format!("{{kind: Cluster, name: a, endpoints: [10.0.0.1:80], balance: {word}}}");
        let compiled = compiled(&with(&set(BASE), &text));
        assert_eq!(compiled.config.clusters[&named("a")].balance, balance);
    }
}

#[test]
fn omitted_fields_have_envoys_defaults() {
    let compiled = compiled(&with(
        &set(BASE),
        "{kind: Cluster, name: a, endpoints: [10.0.0.1:80], slow_start: {window: 30s}}",
    ));
    let a = &compiled.config.clusters[&named("a")];
    let expected = SlowStart {
        window: Duration::from_secs(30),
        aggression: 1,
        min_weight_percent: 10,
    };
    assert_eq!(a.slow_start, Some(expected));
    assert_eq!(
        (a.minimum_ring_size, a.overprovisioning_factor),
        (1024, 140)
    );
    assert!(!a.prefer_zone && a.endpoints[0].priority == 0);
    assert_eq!(compiled.config.clusters[&named("b")].slow_start, None);
    assert_eq!(compiled.config.zone, None);
}

#[test]
fn a_node_knows_its_zone() {
    let target = node("n1", &["zone=west"]);
    let compiled = proxy_config::compile(&set(BASE), &target, None, model::ConfigRevision(1));
    assert_eq!(compiled.config.zone.as_deref(), Some("west"));
}

const HASHED: &str = "
{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{to: a, hash: [
  {header: X-User, terminal: true},
  {cookie: {name: Sid, ttl: 1h, path: /shop}},
  {cookie: {name: other}},
  {query_parameter: user},
  {source_ip: true}]}]}
---
{kind: Cluster, name: a, balance: ring_hash, minimum_ring_size: 4096, prefer_zone: true, endpoints: [
  10.0.0.1:80, {address: '10.0.0.2:80', priority: 1, zone: west}]}
";

#[test]
fn hash_policies_keep_their_order() {
    let compiled = compiled(&with(&set(BASE), HASHED));
    let listener = compiled.config.listeners.values().next().unwrap();
    let request = proxy_config::RequestView {
        host: "shop.test",
        path: "/",
        query: "",
        method: "GET",
        headers: &proxy_config::TextHeaders::default(),
        client: None,
    };
    let found = listener.router().unwrap().route(&[], &request).unwrap();
    let policy = |on, terminal| HashPolicy { on, terminal };
    let cookie = |name: &str, new| HashOn::Cookie {
        name: name.into(),
        new,
    };
    let result = NewCookie {
        ttl: Duration::from_secs(3600),
        path: Some("/shop".into()),
        attributes: Box::default(),
    };
    let expected = [
        policy(HashOn::Header("x-user".into()), true),
        policy(cookie("Sid", Some(result)), false),
        policy(cookie("other", None), false),
        policy(HashOn::QueryParameter("user".into()), false),
        policy(HashOn::SourceIp, false),
    ];
    assert_eq!(*found.route.hash, expected);
    assert_eq!(
        compiled.config.clusters[&named("a")].minimum_ring_size,
        4096
    );
}

fn explained(text: &str) -> String {
    let compiled = compiled(&with(&set(BASE), text));
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    explain(&compiled.config, &request, &|_, _| {
        EndpointHealth::default()
    })
    .to_string()
}

#[test]
fn explain_shows_the_load_balancing_settings() {
    let text = explained(HASHED);
    for part in [
        "hash on header x-user, terminal; cookie Sid (generated if missing, ttl 1h); cookie other; \
         query_parameter user; source_ip\n",
        "cluster a: 100.0 % of the requests, by ring_hash; connect timeout 5s, panic threshold \
         1 %, local zone preferred, minimum ring size 4096\n",
        "  limits: 65536 connections, 65536 pending requests, retry budget 20 % or 3 retries; pool idle timeout 1h\n",
        "  overprovisioning factor 140 % for each priority\n",
        "10.0.0.2:80 weight 1, zone west, priority 1: unknown\n",
    ] {
        assert!(text.contains(part), "{text}\nshould have {part}");
    }
    assert!(!text.contains("at random"), "{text}");
    let slow = explained(
        "{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{to: a}]}
---
{kind: Cluster, name: a, endpoints: [10.0.0.1:80], slow_start: {window: 30s}}",
    );
    assert!(slow.contains("by least_request; ") && slow.contains(", slow start 30s\n"));
    let unhashed = explained(
        "{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{to: a}]}
---
{kind: Cluster, name: a, endpoints: [10.0.0.1:80], balance: maglev}",
    );
    assert!(
        unhashed.contains("the route has no hash policy: endpoints are picked at random"),
        "{unhashed}"
    );
}

/// The diagnostics of one document.
fn errors(text: &str) -> Vec<String> {
    let errors = parse_documents("in.yaml", text).expect_err("the input is invalid");
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn validates_load_balancing_settings() {
    for (fields, part) in [
        (
            "minimum_ring_size: 9",
            "minimum_ring_size: applies only to `balance: ring_hash`",
        ),
        (
            "balance: ring_hash, minimum_ring_size: 1048577",
            "minimum_ring_size: out of range; set 1 to 1048576",
        ),
        (
            "balance: ring_hash, minimum_ring_size: 0",
            "minimum_ring_size: out of range",
        ),
        (
            "hash_balance_factor: 150",
            "hash_balance_factor: applies only to ring_hash, maglev and ip_hash",
        ),
        (
            "balance: maglev, hash_balance_factor: 99",
            "hash_balance_factor: out of range; set 100",
        ),
        (
            "balance: maglev, slow_start: {window: 1s}",
            "slow_start: applies only to round_robin and least_request",
        ),
        (
            "slow_start: {window: 0s}",
            "slow_start.window: duration is zero",
        ),
        ("slow_start: {}", "`window` is missing"),
        (
            "slow_start: {window: 1s, aggression: 0}",
            "slow_start.aggression: out of range",
        ),
        (
            "slow_start: {window: 1s, min_weight_percent: 101}",
            "slow_start.min_weight_percent: out of range",
        ),
        (
            "overprovisioning_factor: 99",
            "overprovisioning_factor: out of range",
        ),
        ("balance: ring", "balance: unknown value `ring`"),
    ] {
        let text = format!("{{kind: Cluster, name: a, endpoints: ['10.0.0.1:80'], {fields}}}");
        let found = errors(&text);
        assert!(
            found.len() == 1 && found[0].contains(part),
            "{found:?} should have {part}"
        );
    }
    let found =
        errors("{kind: Cluster, name: a, endpoints: [{address: '10.0.0.1:80', priority: 128}]}");
    assert!(
        found[0].contains("endpoints[0].priority: out of range"),
        "{found:?}"
    );
}

#[test]
fn rejects_too_many_endpoints_for_maglev() {
    let cluster = |balance: &str, count: u32| {
        let endpoints: Vec<String> = (0..count)
            .map(|n| format!("'10.0.{}.{}:80'", n / 256, n % 256))
            .collect();
        let endpoints = endpoints.join(", ");
        format!("{{kind: Cluster, name: a, balance: {balance}, endpoints: [{endpoints}]}}")
    };
    let found = errors(&cluster("maglev", 10_001));
    assert!(
        found[0].contains("balance: `maglev` supports at most 10000 endpoints"),
        "{found:?}"
    );
    assert!(parse_documents("in.yaml", &cluster("maglev", 10_000)).is_ok());
    assert!(parse_documents("in.yaml", &cluster("ring_hash", 10_001)).is_ok());
}

#[test]
fn validates_hash_policies() {
    for (policy, part) in [
        (
            "{}",
            "routes[0].hash[0]: a hash policy needs exactly one input",
        ),
        (
            "{terminal: true}",
            "routes[0].hash[0]: a hash policy needs exactly one input",
        ),
        (
            "{source_ip: false}",
            "routes[0].hash[0]: a hash policy needs exactly one input",
        ),
        (
            "{header: a, source_ip: true}",
            "routes[0].hash[0]: a hash policy needs exactly one input",
        ),
        (
            "{header: 'a b'}",
            "hash[0].header: \"a b\" is not a header name",
        ),
        (
            "{cookie: {name: 'a;b'}}",
            "hash[0].cookie.name: \"a;b\" is not a cookie name",
        ),
        ("{cookie: {ttl: 1h}}", "hash[0].cookie: `name` is missing"),
        (
            "{cookie: {name: a, path: /b}}",
            "hash[0].cookie.path: applies only to a generated cookie",
        ),
        (
            "{cookie: {name: a, ttl: 1h, path: '/b;c'}}",
            "hash[0].cookie.path: a cookie path",
        ),
        (
            "{query_parameter: ''}",
            "hash[0].query_parameter: invalid parameter name",
        ),
        (
            "{query_parameter: 'a=b'}",
            "hash[0].query_parameter: invalid parameter name",
        ),
        ("{query: a}", "hash[0].query"),
    ] {
        let text = format!(
            "{{kind: VirtualHost, name: h, domains: [a.com], routes: [{{to: a, hash: \
             [{policy}]}}]}}"
        );
        let found = errors(&text);
        assert!(
            found.iter().any(|error| error.contains(part)),
            "{found:?} should have {part}"
        );
    }
    let text = "{kind: VirtualHost, name: h, domains: [a.com], \
                routes: [{redirect: {host: b.com}, hash: [{source_ip: true}]}]}";
    assert!(errors(text)[0].contains("routes[0].hash: applies only to routes that forward"));
    let many = vec!["{source_ip: true}"; 17].join(", ");
    let text = format!(
        "{{kind: VirtualHost, name: h, domains: [a.com], routes: [{{to: a, hash: [{many}]}}]}}"
    );
    assert!(errors(&text)[0].contains("routes[0].hash: more than 16 entries"));
}

#[test]
fn a_cluster_sets_its_upstream_http_version() {
    use proxy_config::compiled::UpstreamHttp;
    let compiled = compiled(&with(
        &set(BASE),
        "{kind: Cluster, name: a, http: h2, endpoints: [10.0.0.1:80]}",
    ));
    let http = |name| compiled.config.clusters[&named(name)].http;
    assert_eq!((http("a"), http("b")), (UpstreamHttp::H2, UpstreamHttp::H1));
}

#[test]
fn invalid_cookie_attributes_are_rejected() {
    for (fields, cause) in [
        ("secure: true", "add `ttl`"),
        ("ttl: 1h, same_site: none", "add `secure: true`"),
        ("ttl: 1h, domain: 'a; Path=/'", "invalid domain"),
        ("ttl: 1h, domain: '*.example'", "invalid domain"),
    ] {
        let route = format!("{{to: a, hash: [{{cookie: {{name: s, {fields}}}}}]}}");
        let text = format!("{{kind: VirtualHost, name: a, domains: [a], routes: [{route}]}}");
        let errors = format!("{:?}", parse_documents("in", &text).unwrap_err());
        assert!(errors.contains(cause), "{fields}: {errors}");
    }
}
