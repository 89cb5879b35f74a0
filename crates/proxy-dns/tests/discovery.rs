//! Names against a DNS server that changes its answers, fails, truncates and falls silent.

// Helpers of tests may fail as tests do; the lint's own exception covers test functions only.
#![allow(clippy::unwrap_used)]

#[path = "../../../tests/harness/dns.rs"]
mod dns;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dns::{DnsServer, Mood};
use proxy_config::compiled::{Endpoint, Origin, Target};
use proxy_config::{DnsName, ENDPOINTS_MAX, compile, parse_documents};
use proxy_dns::{Kept, Names, Resolver, Times};

const PATIENCE: Duration = Duration::from_secs(20);
/// Quick enough for a test.
const TIMES: Times = Times {
    floor: Duration::from_millis(20),
    ceiling: Duration::from_millis(40),
    retry: Duration::from_millis(20),
    retry_most: Duration::from_millis(40),
    empty: Duration::from_millis(300),
};

type Told = Arc<Mutex<Vec<(Origin, Arc<[Endpoint]>)>>>;

/// Names that ask a server, and what they told last.
struct Rig {
    names: Arc<Names>,
    told: Told,
}

impl Rig {
    async fn start(server: &DnsServer, before: Vec<Kept>, wanted: &[&str]) -> Self {
        Self::start_with(TIMES, server, before, wanted).await
    }

    async fn start_with(
        times: Times,
        server: &DnsServer,
        before: Vec<Kept>,
        wanted: &[&str],
    ) -> Self {
        let told = Told::default();
        let hears = told.clone();
        let resolver = Resolver::new(vec![server.address]).with_timeout(Duration::from_secs(2));
        let names = Names::new(resolver, times, before, move |moved| {
            hears.lock().unwrap().extend(moved);
        });
        let names = Arc::new(names);
        let running = names.clone();
        tokio::spawn(async move { running.run().await });
        names.want(&parsed(wanted), PATIENCE).await;
        Self { names, told }
    }

    /// Where the name leads, as it was told last, in short.
    fn endpoints(&self, name: &str) -> Vec<String> {
        let told = self.told.lock().unwrap();
        let origin = Origin::Name(name.parse().unwrap());
        let last = told.iter().rev().find(|(told, _)| *told == origin);
        let short = |one: &Endpoint| match (one.priority, one.weight) {
            (0, 1) => one.address.to_string(),
            (priority, weight) => format!("{} {priority}/{weight}", one.address),
        };
        last.map_or_else(Vec::new, |(_, found)| found.iter().map(short).collect())
    }

    async fn until(&self, name: &str, expected: &[&str]) {
        let deadline = Instant::now() + PATIENCE;
        while self.endpoints(name) != expected {
            let found = self.endpoints(name);
            assert!(Instant::now() < deadline, "{found:?}, not {expected:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn until_fault(&self, expected: &str) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let failing = self.names.failing(1);
            let fault = failing.first().and_then(|one| one.fault.as_ref());
            if fault.is_some_and(|(_, text)| text.contains(expected)) {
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
async fn a_host_leads_to_all_its_addresses_and_to_others_when_they_change() {
    let server = DnsServer::start(0);
    server.host("api.test", &["10.0.0.2", "10.0.0.1"]);
    server.host("six.test", &["2001:db8::1"]);
    let rig = Rig::start(&server, Vec::new(), &["api.test:80", "six.test:81"]).await;
    assert_eq!(rig.endpoints("api.test:80"), ["10.0.0.1:80", "10.0.0.2:80"]);
    assert_eq!(rig.endpoints("six.test:81"), ["[2001:db8::1]:81"]);
    let told = rig.told.lock().unwrap()[1].1.clone();
    assert!(told[0].hostname.as_deref().unwrap().ends_with(".test"));
    // The order of the answers turns, which is no change.
    let (asked, changes) = (server.questions(), rig.told.lock().unwrap().len());
    let deadline = Instant::now() + PATIENCE;
    while server.questions() < asked + 12 {
        assert!(Instant::now() < deadline, "nobody asks again");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(rig.told.lock().unwrap().len(), changes);
    server.host("api.test", &["10.0.0.3", "10.0.0.1"]);
    rig.until("api.test:80", &["10.0.0.1:80", "10.0.0.3:80"])
        .await;
}

#[tokio::test]
async fn the_last_good_answer_stands_while_dns_fails_and_not_when_the_name_is_gone() {
    let server = DnsServer::start(0);
    server.host("api.test", &["10.0.0.1"]);
    let rig = Rig::start(&server, Vec::new(), &["api.test:80"]).await;
    for (mood, told) in [
        (Mood::Failing, "Server Failure"),
        (Mood::Garbage, "api.test."),
        (Mood::Silent, "timed out"),
    ] {
        server.be(mood);
        rig.until_fault(told).await;
        assert_eq!(rig.endpoints("api.test:80"), ["10.0.0.1:80"], "{mood:?}");
    }
    server.be(Mood::Good);
    server.host("api.test", &[]);
    rig.until_fault("there is none").await;
    assert_eq!(rig.endpoints("api.test:80"), ["10.0.0.1:80"]);
    rig.until("api.test:80", &[]).await;
    assert!(rig.names.kept().is_empty());
    server.host("api.test", &["10.0.0.9"]);
    rig.until("api.test:80", &["10.0.0.9:80"]).await;
    assert!(rig.names.failing(1).is_empty());
}

#[tokio::test]
async fn an_answer_too_long_for_a_datagram_is_asked_for_by_tcp() {
    let server = DnsServer::start(60);
    let many: Vec<String> = (1..=200).map(|last| format!("10.0.0.{last}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    server.host("many.test", &many);
    server.be(Mood::Truncating);
    let rig = Rig::start(&server, Vec::new(), &["many.test:80"]).await;
    assert_eq!(rig.endpoints("many.test:80").len(), 200);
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
    let rig = Rig::start(&server, Vec::new(), &[name]).await;
    let all = ["10.0.0.1:8000 0/5", "10.0.0.2:8002", "10.0.0.2:8001 1/1"];
    assert_eq!(rig.endpoints(name), all);
    // Who forges answers must not say whom to trust.
    let told = rig.told.lock().unwrap()[0].1.clone();
    assert_eq!(told[0].hostname.as_deref(), Some("shop.test"));
    // The root: there is decidedly no such service.
    server.service("_http._tcp.shop.test", &[(0, 0, 0, "")]);
    rig.until(name, &[]).await;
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
    let rig = Rig::start(&server, Vec::new(), &[name]).await;
    let text = format!("{{kind: Cluster, name: a, endpoints: ['10.0.0.1:80', '{name}']}}");
    let set = parse_documents("in", &text).unwrap().into_iter().collect();
    let checked = compile(&set, &target(), None, Default::default());
    let cluster = checked.config.clusters.values().next().unwrap();
    let found = rig.told.lock().unwrap()[0].1.clone();
    let cluster = cluster.with_found(|_| Some(&found));
    let weights: Vec<u32> = cluster.endpoints.iter().map(|one| one.weight).collect();
    // The static endpoint, then the targets with one, two and three addresses: 1 : 1 : 4 : 1.
    assert_eq!(weights, [3, 3, 6, 6, 1, 1, 1]);
}

fn target() -> Target {
    Target {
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
    let rig = Rig::start(&server, Vec::new(), &[name]).await;
    let all = ["10.0.0.97:8000", "10.0.0.98:8000", "10.0.0.99:8000"];
    assert_eq!(rig.endpoints(name), all);
    server.fail("a.test");
    server.fail("b.test");
    server.host("c.test", &[]);
    rig.until_fault("Server Failure").await;
    // For longer than it takes to believe that there is nothing.
    tokio::time::sleep(2 * TIMES.empty).await;
    assert_eq!(rig.endpoints(name), all);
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
    server.be(Mood::Truncating);
    let name = "srv:_http._tcp.shop.test";
    let rig = Rig::start(&server, Vec::new(), &[name]).await;
    let endpoints = rig.endpoints(name);
    assert_eq!(endpoints.len(), ENDPOINTS_MAX);
    assert_eq!(endpoints[0], "10.0.1.1:1");
}

#[tokio::test]
async fn an_answer_that_nobody_can_connect_to_is_none() {
    let server = DnsServer::start(0);
    server.host("some.test", &["0.0.0.0", "10.0.0.1"]);
    server.host("none.test", &["0.0.0.0", "::"]);
    let hosts = [(0, 1, 0, "some.test"), (0, 1, 81, "some.test")];
    server.service("_http._tcp.shop.test", &hosts);
    let service = "srv:_http._tcp.shop.test";
    let names = ["some.test:80", "none.test:80", service];
    let rig = Rig::start(&server, Vec::new(), &names).await;
    assert_eq!(rig.endpoints("some.test:80"), ["10.0.0.1:80"]);
    assert!(rig.endpoints("none.test:80").is_empty());
    assert_eq!(rig.endpoints(service), ["10.0.0.1:81"]);
}

#[tokio::test]
async fn a_server_that_fails_for_ipv6_hides_no_other_address() {
    let server = DnsServer::start(0);
    server.host("api.test", &["10.0.0.1"]);
    server.be(Mood::FailingForIpv6);
    let rig = Rig::start(&server, Vec::new(), &["api.test:80"]).await;
    assert_eq!(rig.endpoints("api.test:80"), ["10.0.0.1:80"]);
    // Without another address it is a failure, not the word that there is none.
    server.host("api.test", &[]);
    rig.until_fault("Server Failure").await;
    assert_eq!(rig.endpoints("api.test:80"), ["10.0.0.1:80"]);
}

#[tokio::test]
async fn a_server_that_fails_for_ipv4_brings_no_address_that_there_is_no_way_to() {
    let server = DnsServer::start(0);
    // Without the name of an interface there is none to such a one.
    server.host("api.test", &["10.0.0.1", "fe80::1"]);
    let rig = Rig::start(&server, Vec::new(), &["api.test:80"]).await;
    assert_eq!(rig.endpoints("api.test:80"), ["10.0.0.1:80"]);
    server.be(Mood::FailingForIpv4);
    rig.until_fault("Server Failure").await;
    assert_eq!(rig.endpoints("api.test:80"), ["10.0.0.1:80"]);
}

#[tokio::test]
async fn a_restart_begins_with_what_was_known_and_names_that_nobody_wants_are_forgotten() {
    let server = DnsServer::start(0);
    server.host("api.test", &["10.0.0.1"]);
    let rig = Rig::start(&server, Vec::new(), &["api.test:80"]).await;
    let kept = rig.names.kept();
    server.be(Mood::Silent);
    let begun = Instant::now();
    let again = Rig::start(&server, kept, &["api.test:80"]).await;
    assert!(begun.elapsed() < PATIENCE / 4, "it waited for DNS");
    assert_eq!(again.endpoints("api.test:80"), ["10.0.0.1:80"]);
    // Two clusters have it.
    let name = parsed(&["api.test:80"]);
    again.names.add(&name);
    again.names.forget(&name);
    assert_eq!(again.endpoints("api.test:80"), ["10.0.0.1:80"]);
    again.names.forget(&name);
    assert!(again.endpoints("api.test:80").is_empty());
    assert!(again.names.count() == 0 && again.names.kept().is_empty());
}

#[tokio::test]
async fn a_name_is_asked_for_again_when_its_time_to_live_is_over_and_not_before() {
    let times = Times {
        ceiling: Duration::from_secs(3600),
        ..TIMES
    };
    let wanted = ["web.test:80", "srv:_http._tcp.web.test"];
    let (long, short) = (DnsServer::start(3600), DnsServer::start(1));
    let mut rigs = Vec::new();
    for server in [&long, &short] {
        server.host("web.test", &["10.0.0.1"]);
        server.service("_http._tcp.web.test", &[(0, 1, 80, "web.test")]);
        rigs.push(Rig::start_with(times, server, Vec::new(), &wanted).await);
        server.host("web.test", &["10.0.0.2"]);
    }
    for name in wanted {
        rigs[1].until(name, &["10.0.0.2:80"]).await;
        assert_eq!(rigs[0].endpoints(name), ["10.0.0.1:80"]);
    }
}
