//! Tests of DNS discovery against a server that changes its records, fails, truncates and stops
//! responding.

// Test helpers may panic too; the lint's own exception covers test functions only.
#![allow(clippy::unwrap_used)]

#[path = "../../../../tests/integration/harness/dns.rs"]
mod dns;

use std::sync::Arc;
use std::time::{Duration, Instant};

use dns::{DnsBehavior, DnsServer};
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use proxy_config::compiled::{DiscoveryTarget, Endpoint, TargetNode};
use proxy_config::{DnsName, ENDPOINTS_MAX, compile, parse_documents};
use proxy_dns::{DnsDiscovery, RefreshTimings, Resolver, SavedName};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Short intervals for tests.
const TIMES: RefreshTimings = RefreshTimings {
    min_ttl: Duration::from_millis(20),
    max_ttl: Duration::from_millis(40),
    retry: Duration::from_millis(20),
    max_retry: Duration::from_millis(40),
    empty_grace: Duration::from_millis(300),
};

type Updates = Arc<Mutex<Vec<(DiscoveryTarget, Arc<[Endpoint]>)>>>;

/// A discovery instance that queries one server, and the updates that it reported.
struct Fixture {
    discovery: Arc<DnsDiscovery>,
    updates: Updates,
}

impl Fixture {
    async fn start(server: &DnsServer, before: Vec<SavedName>, wanted: &[&str]) -> Self {
        Self::start_with(TIMES, server, before, wanted).await
    }

    async fn start_with(
        times: RefreshTimings,
        server: &DnsServer,
        before: Vec<SavedName>,
        wanted: &[&str],
    ) -> Self {
        let updates = Updates::default();
        let sink = updates.clone();
        let resolver = Resolver::new(vec![server.address]).with_timeout(Duration::from_secs(2));
        let names = DnsDiscovery::new(resolver, times, before, move |moved| {
            sink.lock().extend(moved);
        });
        let names = Arc::new(names);
        let running = names.clone();
        tokio::spawn(async move { running.run().await });
        names.add_and_wait(&parsed(wanted), TIMEOUT).await;
        Self {
            discovery: names,
            updates,
        }
    }

    /// The last reported endpoints of a name, in short form.
    fn endpoints(&self, name: &str) -> Vec<String> {
        let updates = self.updates.lock();
        let origin = DiscoveryTarget::Name(name.parse().unwrap());
        let last = updates.iter().rev().find(|(updated, _)| *updated == origin);
        let short = |endpoint: &Endpoint| match (endpoint.priority, endpoint.weight) {
            (0, 1) => endpoint.address.to_string(),
            (priority, weight) => format!("{} {priority}/{weight}", endpoint.address),
        };
        last.map_or_else(Vec::new, |(_, found)| found.iter().map(short).collect())
    }

    async fn until(&self, name: &str, expected: &[&str]) {
        let deadline = Instant::now() + TIMEOUT;
        while self.endpoints(name) != expected {
            let found = self.endpoints(name);
            assert!(Instant::now() < deadline, "{found:?}, not {expected:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn until_error(&self, expected: &str) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let failing = self.discovery.failing(1);
            let error = failing.first().and_then(|status| status.error.as_ref());
            if error.is_some_and(|(_, text)| text.contains(expected)) {
                return;
            }
            assert!(Instant::now() < deadline, "{failing:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn parsed(names: &[&str]) -> Vec<DnsName> {
    names.iter().map(|name| name.parse().unwrap()).collect()
}

#[tokio::test]
async fn a_host_resolves_to_all_its_addresses_and_follows_changes() {
    let server = DnsServer::start(0);
    server.host("api.test", &["10.0.0.2", "10.0.0.1"]);
    server.host("six.test", &["2001:db8::1"]);
    let fixture = Fixture::start(&server, Vec::new(), &["api.test:80", "six.test:81"]).await;
    assert_eq!(
        fixture.endpoints("api.test:80"),
        ["10.0.0.1:80", "10.0.0.2:80"]
    );
    assert_eq!(fixture.endpoints("six.test:81"), ["[2001:db8::1]:81"]);
    let endpoints = fixture.updates.lock()[1].1.clone();
    assert!(endpoints[0].hostname.as_deref().unwrap().ends_with(".test"));
    // The server rotates its records, which is not a change.
    let (queries, changes) = (server.questions(), fixture.updates.lock().len());
    let deadline = Instant::now() + TIMEOUT;
    while server.questions() < queries + 12 {
        assert!(Instant::now() < deadline, "the name was not resolved again");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(fixture.updates.lock().len(), changes);
    server.host("api.test", &["10.0.0.3", "10.0.0.1"]);
    fixture
        .until("api.test:80", &["10.0.0.1:80", "10.0.0.3:80"])
        .await;
}

#[tokio::test]
async fn endpoints_are_kept_while_dns_fails_and_dropped_when_the_name_is_gone() {
    let server = DnsServer::start(0);
    server.host("api.test", &["10.0.0.1"]);
    let fixture = Fixture::start(&server, Vec::new(), &["api.test:80"]).await;
    for (mood, expected) in [
        (DnsBehavior::Failing, "Server Failure"),
        (DnsBehavior::Garbage, "api.test."),
        (DnsBehavior::Silent, "timed out"),
    ] {
        server.set_behavior(mood);
        fixture.until_error(expected).await;
        assert_eq!(
            fixture.endpoints("api.test:80"),
            ["10.0.0.1:80"],
            "{mood:?}"
        );
    }
    server.set_behavior(DnsBehavior::Good);
    server.host("api.test", &[]);
    fixture.until_error("no records").await;
    assert_eq!(fixture.endpoints("api.test:80"), ["10.0.0.1:80"]);
    fixture.until("api.test:80", &[]).await;
    assert!(fixture.discovery.saved().is_empty());
    server.host("api.test", &["10.0.0.9"]);
    fixture.until("api.test:80", &["10.0.0.9:80"]).await;
    assert!(fixture.discovery.failing(1).is_empty());
}

#[tokio::test]
async fn a_truncated_response_is_retried_over_tcp() {
    let server = DnsServer::start(60);
    let many: Vec<String> = (1..=200).map(|last| format!("10.0.0.{last}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    server.host("many.test", &many);
    server.set_behavior(DnsBehavior::Truncating);
    let fixture = Fixture::start(&server, Vec::new(), &["many.test:80"]).await;
    assert_eq!(fixture.endpoints("many.test:80").len(), 200);
}

#[tokio::test]
async fn a_service_has_hosts_ports_ranks_and_weights() {
    let server = DnsServer::start(0);
    let name = "srv:_http._tcp.shop.test";
    let hosts = [
        (20, 0, 8001, "b.test"),
        (10, 5, 8000, "a.test"),
        (10, 1, 8002, "b.test"),
    ];
    server.service("_http._tcp.shop.test", &hosts);
    server.host("a.test", &["10.0.0.1"]);
    server.host("b.test", &["10.0.0.2"]);
    let fixture = Fixture::start(&server, Vec::new(), &[name]).await;
    let all = ["10.0.0.1:8000 0/5", "10.0.0.2:8002", "10.0.0.2:8001 1/1"];
    assert_eq!(fixture.endpoints(name), all);
    // The name to verify comes from the config, so a forged response cannot choose it.
    let endpoints = fixture.updates.lock()[0].1.clone();
    assert_eq!(endpoints[0].hostname.as_deref(), Some("shop.test"));
    // A target of "." means that the service is not available.
    server.service("_http._tcp.shop.test", &[(0, 0, 0, "")]);
    fixture.until(name, &[]).await;
}

#[tokio::test]
async fn the_addresses_of_an_srv_target_share_its_weight() {
    let server = DnsServer::start(60);
    let name = "srv:_http._tcp.shop.test";
    let hosts = [
        (0, 1, 80, "one.test"),
        (0, 1, 80, "three.test"),
        (0, 4, 80, "two.test"),
    ];
    server.service("_http._tcp.shop.test", &hosts);
    server.host("one.test", &["10.0.1.1"]);
    server.host("two.test", &["10.0.2.1", "10.0.2.2"]);
    server.host("three.test", &["10.0.3.1", "10.0.3.2", "10.0.3.3"]);
    let fixture = Fixture::start(&server, Vec::new(), &[name]).await;
    let text = format!("{{kind: Cluster, name: a, endpoints: ['10.0.0.1:80', '{name}']}}");
    let set = parse_documents("in", &text).unwrap().into_iter().collect();
    let checked = compile(&set, &target(), None, Default::default());
    let cluster = checked.config.clusters.values().next().unwrap();
    let found = fixture.updates.lock()[0].1.clone();
    let cluster = cluster.with_discovered(|_| Some(&found));
    let weights: Vec<u32> = cluster
        .endpoints
        .iter()
        .map(|endpoint| endpoint.weight)
        .collect();
    // The static endpoint, then the targets with one, two and three addresses: 1 : 1 : 4 : 1.
    assert_eq!(weights, [3, 3, 6, 6, 1, 1, 1]);
}

fn target() -> TargetNode {
    TargetNode {
        node: "n1".parse().unwrap(),
        labels: Default::default(),
        proxy_ip: [127, 0, 0, 1].into(),
    }
}

#[tokio::test]
async fn a_service_is_not_gone_while_dns_fails_for_some_of_its_hosts() {
    let server = DnsServer::start(0);
    let name = "srv:_http._tcp.shop.test";
    let hosts = ["a.test", "b.test", "c.test"].map(|host| (0, 1, 8000, host));
    server.service("_http._tcp.shop.test", &hosts);
    for host in ["a.test", "b.test", "c.test"] {
        server.host(host, &[&format!("10.0.0.{}", host.as_bytes()[0])]);
    }
    let fixture = Fixture::start(&server, Vec::new(), &[name]).await;
    let all = ["10.0.0.97:8000", "10.0.0.98:8000", "10.0.0.99:8000"];
    assert_eq!(fixture.endpoints(name), all);
    server.fail("a.test");
    server.fail("b.test");
    server.host("c.test", &[]);
    fixture.until_error("Server Failure").await;
    // Longer than the grace period for empty results.
    tokio::time::sleep(2 * TIMES.empty_grace).await;
    assert_eq!(fixture.endpoints(name), all);
}

#[tokio::test]
async fn a_service_has_no_more_endpoints_than_a_cluster_uses() {
    let server = DnsServer::start(60);
    let many: Vec<String> = (1..=200).map(|last| format!("10.0.0.{last}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    server.host("many.test", &many);
    server.host("best.test", &["10.0.1.1"]);
    let mut hosts: Vec<_> = (1..=100).map(|port| (2, 1, port, "many.test")).collect();
    hosts.push((1, 1, 1, "best.test"));
    server.service("_http._tcp.shop.test", &hosts);
    server.set_behavior(DnsBehavior::Truncating);
    let name = "srv:_http._tcp.shop.test";
    let fixture = Fixture::start(&server, Vec::new(), &[name]).await;
    let endpoints = fixture.endpoints(name);
    assert_eq!(endpoints.len(), ENDPOINTS_MAX);
    assert_eq!(endpoints[0], "10.0.1.1:1");
}

#[tokio::test]
async fn unconnectable_addresses_are_dropped() {
    let server = DnsServer::start(0);
    server.host("some.test", &["0.0.0.0", "10.0.0.1"]);
    server.host("none.test", &["0.0.0.0", "::"]);
    let hosts = [(0, 1, 0, "some.test"), (0, 1, 81, "some.test")];
    server.service("_http._tcp.shop.test", &hosts);
    let service = "srv:_http._tcp.shop.test";
    let names = ["some.test:80", "none.test:80", service];
    let fixture = Fixture::start(&server, Vec::new(), &names).await;
    assert_eq!(fixture.endpoints("some.test:80"), ["10.0.0.1:80"]);
    assert!(fixture.endpoints("none.test:80").is_empty());
    assert_eq!(fixture.endpoints(service), ["10.0.0.1:81"]);
}

#[tokio::test]
async fn a_server_that_fails_for_ipv6_hides_no_other_address() {
    let server = DnsServer::start(0);
    server.host("api.test", &["10.0.0.1"]);
    server.set_behavior(DnsBehavior::FailingForIpv6);
    let fixture = Fixture::start(&server, Vec::new(), &["api.test:80"]).await;
    assert_eq!(fixture.endpoints("api.test:80"), ["10.0.0.1:80"]);
    // Without an IPv4 address this is a failure, not an empty result.
    server.host("api.test", &[]);
    fixture.until_error("Server Failure").await;
    assert_eq!(fixture.endpoints("api.test:80"), ["10.0.0.1:80"]);
}

#[tokio::test]
async fn a_server_that_fails_for_ipv4_adds_no_unroutable_address() {
    let server = DnsServer::start(0);
    // A link-local address without an interface is unroutable.
    server.host("api.test", &["10.0.0.1", "fe80::1"]);
    let fixture = Fixture::start(&server, Vec::new(), &["api.test:80"]).await;
    assert_eq!(fixture.endpoints("api.test:80"), ["10.0.0.1:80"]);
    server.set_behavior(DnsBehavior::FailingForIpv4);
    fixture.until_error("Server Failure").await;
    assert_eq!(fixture.endpoints("api.test:80"), ["10.0.0.1:80"]);
}

#[tokio::test]
async fn saved_results_are_restored_and_unused_names_are_dropped() {
    let server = DnsServer::start(0);
    server.host("api.test", &["10.0.0.1"]);
    let fixture = Fixture::start(&server, Vec::new(), &["api.test:80"]).await;
    let saved = fixture.discovery.saved();
    server.set_behavior(DnsBehavior::Silent);
    let resolver = Resolver::new(vec![server.address]);
    let idle = DnsDiscovery::new(resolver, TIMES, fixture.discovery.saved(), |_| {});
    let names = parsed(&["api.test:80"]);
    let added = idle.add_and_wait(&names, TIMEOUT).now_or_never();
    assert!(added.is_some(), "it waited for DNS");
    let again = Fixture::start(&server, saved, &["api.test:80"]).await;
    assert_eq!(again.endpoints("api.test:80"), ["10.0.0.1:80"]);
    // Two clusters use the name.
    let name = parsed(&["api.test:80"]);
    again.discovery.add(&name);
    again.discovery.remove(&name);
    assert_eq!(again.endpoints("api.test:80"), ["10.0.0.1:80"]);
    again.discovery.remove(&name);
    assert!(again.endpoints("api.test:80").is_empty());
    assert!(again.discovery.count() == 0 && again.discovery.saved().is_empty());
}

#[tokio::test]
async fn a_name_is_resolved_again_only_when_its_ttl_expires() {
    let times = RefreshTimings {
        max_ttl: Duration::from_secs(3600),
        ..TIMES
    };
    let wanted = ["web.test:80", "srv:_http._tcp.web.test"];
    let (long, short) = (DnsServer::start(3600), DnsServer::start(1));
    let mut fixtures = Vec::new();
    for server in [&long, &short] {
        server.host("web.test", &["10.0.0.1"]);
        server.service("_http._tcp.web.test", &[(0, 1, 80, "web.test")]);
        fixtures.push(Fixture::start_with(times, server, Vec::new(), &wanted).await);
        server.host("web.test", &["10.0.0.2"]);
    }
    for name in wanted {
        fixtures[1].until(name, &["10.0.0.2:80"]).await;
        assert_eq!(fixtures[0].endpoints(name), ["10.0.0.1:80"]);
    }
}

#[tokio::test]
async fn only_a_doubted_name_is_resolved_early_and_at_a_limited_rate() {
    let times = RefreshTimings {
        max_ttl: Duration::from_secs(3600),
        retry: Duration::from_millis(100),
        ..TIMES
    };
    let (server, started) = (DnsServer::start(3600), Instant::now());
    server.host("web.test", &["10.0.0.1"]);
    let wanted = ["web.test:80", "web.test:81"];
    let fixture = Fixture::start_with(times, &server, Vec::new(), &wanted).await;
    let (doubts, lookups) = (fixture.discovery.doubts(), fixture.discovery.lookups());
    server.host("web.test", &["10.0.0.2"]);
    while *lookups.borrow() < 5 {
        assert!(started.elapsed() < TIMEOUT);
        for name in parsed(&["web.test:80", "unused.test:80"]) {
            doubts.insert(&name);
        }
        tokio::task::yield_now().await;
    }
    assert!(started.elapsed() >= 3 * times.retry);
    assert_eq!(fixture.endpoints("web.test:80"), ["10.0.0.2:80"]);
    assert_eq!(fixture.endpoints("web.test:81"), ["10.0.0.1:81"]);
}
