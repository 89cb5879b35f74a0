//! Sticky sessions, and which endpoints get traffic while most are unhealthy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::{Health, HealthView};
use proxy_filters::NodeContext;
use proxy_filters::shares::ShareExchange;
use proxy_server::ProxyOptions;
use tokio::time::timeout;

use crate::harness::{Backend, Response, TIMEOUT, TestProxy, config, fresh_address};

const STICKY: &str = "sticky: {}";
const PROBED: &str = "probe: { tcp: true }";
const SESSIONS: usize = 60;

/// Three upstreams that respond with their names, and their addresses.
async fn backends() -> (Vec<Backend>, Vec<SocketAddr>) {
    let mut backends = Vec::new();
    for name in ["a", "b", "c"] {
        backends.push(Backend::with_body(name).await);
    }
    let addresses = backends.iter().map(|it| it.address).collect();
    (backends, addresses)
}

/// A node of the mesh that has this secret.
async fn node(secret: u8, yaml: &str) -> TestProxy {
    let node = NodeContext {
        shares: Arc::new(ShareExchange::new([secret; 16])),
        ..NodeContext::default()
    };
    let options = ProxyOptions {
        node,
        ..ProxyOptions::default()
    };
    TestProxy::start_with(options, yaml).await
}

async fn get(proxy: &TestProxy, path: &str, cookie: &str) -> Response {
    let mut client = proxy.connect().await;
    let head = format!("GET {path} HTTP/1.1\r\nhost: a\r\ncookie: theme=dark; {cookie}\r\n\r\n");
    client.send(&head).await;
    client.response().await
}

/// A client, and the upstream that has its session.
struct Session {
    cookie: String,
    upstream: String,
}

impl Session {
    fn of(response: &Response) -> Self {
        let [cookie] = *response.header("set-cookie") else {
            panic!("one cookie is set: {}", response.head);
        };
        Self {
            cookie: cookie.split_once("; ").unwrap().0.to_owned(),
            upstream: response.text().to_owned(),
        }
    }

    async fn assert_stays(&self, proxy: &TestProxy) {
        let response = get(proxy, "/", &self.cookie).await;
        assert_eq!(response.text(), self.upstream);
        assert!(response.header("set-cookie").is_empty());
    }
}

async fn sessions(proxy: &TestProxy) -> Vec<Session> {
    let mut sessions = Vec::new();
    for _ in 0..SESSIONS {
        sessions.push(Session::of(&proxy.get("/").await));
    }
    sessions
}

async fn session_at(proxy: &TestProxy, upstream: &str) -> Session {
    let mut sessions = sessions(proxy).await.into_iter();
    sessions.find(|it| it.upstream == upstream).unwrap()
}

async fn fail_probes(proxy: &TestProxy, addresses: &[SocketAddr], healthy: u8) {
    let endpoints = BTreeMap::from_iter(addresses.iter().map(|it| (*it, Health::Unhealthy)));
    proxy.server.set_health(Arc::new(HealthView {
        version: 1,
        clusters: [("default/web".into(), endpoints)].into(),
    }));
    (proxy.wait_for_metric("cluster_membership_healthy", "", healthy.into())).await;
}

#[tokio::test]
async fn adding_an_endpoint_moves_no_session_on_any_node() {
    let (_backends, addresses) = backends().await;
    let mut proxy = node(1, &config(STICKY, "", &addresses[1..])).await;
    let before = sessions(&proxy).await;
    let grown = config(STICKY, "balance: round_robin", &addresses);
    proxy.apply(&grown).await;
    let other = node(1, &grown).await;
    for session in &before {
        session.assert_stays(&proxy).await;
        session.assert_stays(&other).await;
    }
    let used = sessions(&proxy).await.into_iter().map(|it| it.upstream);
    assert_eq!(BTreeSet::from_iter(used).len(), 3);
}

#[tokio::test]
async fn a_session_moves_once_when_its_endpoint_is_gone_or_unhealthy() {
    let (_backends, addresses) = backends().await;
    let mut proxy = node(1, &config(STICKY, PROBED, &addresses)).await;
    let (at_a, at_b) = (session_at(&proxy, "a").await, session_at(&proxy, "b").await);
    proxy.apply(&config(STICKY, PROBED, &addresses[1..])).await;
    let moved = Session::of(&get(&proxy, "/", &at_a.cookie).await);
    moved.assert_stays(&proxy).await;

    fail_probes(&proxy, &addresses[1..2], 1).await;
    let moving = async {
        loop {
            let response = get(&proxy, "/", &at_b.cookie).await;
            if response.text() == "c" {
                return Session::of(&response);
            }
        }
    };
    timeout(TIMEOUT, moving)
        .await
        .unwrap()
        .assert_stays(&proxy)
        .await;
}

#[tokio::test]
async fn a_session_leaves_an_endpoint_that_refuses_connections() {
    let (live, dying) = (Backend::with_body("a").await, fresh_address());
    let listener = tokio::net::TcpListener::bind(dying).await.unwrap();
    let mut proxy = node(1, &config(STICKY, "", &[dying])).await;
    let serving = async {
        let mut stream = tokio::io::BufReader::new(listener.accept().await.unwrap().0);
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            tokio::io::AsyncBufReadExt::read_line(&mut stream, &mut line)
                .await
                .unwrap();
        }
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
        tokio::io::AsyncWriteExt::write_all(&mut stream, response)
            .await
            .unwrap();
    };
    let session = Session::of(&tokio::join!(proxy.get("/"), serving).0);
    drop(listener);
    proxy
        .apply(&config(STICKY, "", &[dying, live.address]))
        .await;
    let moved = Session::of(&get(&proxy, "/", &session.cookie).await);
    assert_eq!(moved.upstream, "a");
    moved.assert_stays(&proxy).await;
}

#[tokio::test]
async fn the_cookie_depends_on_the_meshs_secret_and_a_wrong_one_is_replaced() {
    let backend = Backend::with_body("a").await;
    let yaml = config(
        "sticky: { ttl: 1h, secure: true, same_site: lax }",
        "",
        &[backend.address],
    );
    let (proxy, foreign) = (node(1, &yaml).await, node(2, &yaml).await);
    let response = proxy.get("/deep/page").await;
    let (cookie, attributes) = response.header("set-cookie")[0].split_once("; ").unwrap();
    assert_eq!(
        attributes,
        "Max-Age=3600; Path=/; Secure; SameSite=Lax; HttpOnly"
    );
    let (name, value) = cookie.split_once('=').unwrap();
    let other = Session::of(&foreign.get("/").await).cookie;
    assert!(!other.contains(name) && !other.contains(value), "{other}");
    for wrong in [
        "",
        "0",
        "zz",
        "-1",
        "é",
        &"f".repeat(17),
        &backend.address.to_string(),
    ] {
        let response = get(&proxy, "/", &format!("{name}={wrong}")).await;
        assert_eq!(Session::of(&response).cookie, cookie);
    }
    let plain = node(1, &config("", "", &[backend.address])).await;
    assert!(plain.get("/").await.header("set-cookie").is_empty());
}

#[tokio::test]
async fn sessions_outlast_a_canary_and_other_routes_have_their_own_cookies() {
    let (_backends, addresses) = backends().await;
    let yaml = |to: &str| {
        let [a, b, c] = addresses[..] else {
            unreachable!()
        };
        format!(
            "{{ kind: Listener, name: edge, bind: 'EDGE', protocol: http }}
---
{{ kind: VirtualHost, name: all, domains: ['*'], routes: [
  {{ match: {{ path: /api }}, to: '{c}', sticky: {{}} }},
  {{ match: {{ path: /beta }}, to: web, subset: {{ v: two }}, sticky: {{}} }},
  {{ to: {to}, sticky: {{}} }}] }}
---
{{ kind: Cluster, name: web, subsets: {{ keys: [[v]] }}, endpoints: [
  {{ address: '{a}', labels: {{ v: one }} }}, {{ address: '{b}', labels: {{ v: two }} }}] }}"
        )
    };
    let mut proxy = node(1, &yaml("web")).await;
    let mut names = BTreeSet::new();
    for path in ["/", "/api", "/beta"] {
        let cookie = Session::of(&proxy.get(path).await).cookie;
        assert!(names.insert(cookie.split_once('=').unwrap().0.to_owned()));
    }
    let before = sessions(&proxy).await;
    let split = "[{ cluster: web, subset: { v: one } }, { cluster: web, subset: { v: two } }]";
    proxy.apply(&yaml(split)).await;
    for session in before {
        session.assert_stays(&proxy).await;
    }
}

#[tokio::test]
async fn a_session_stays_at_the_cluster_of_a_split_that_it_has_moved_to() {
    let (_backends, addresses) = backends().await;
    let yaml = |first: SocketAddr, weights: [u8; 2]| {
        format!(
            "{{ kind: Listener, name: edge, bind: 'EDGE', protocol: http }}
---
{{ kind: VirtualHost, name: all, domains: ['*'], routes: [
  {{ match: {{ path: /one }}, to: one, sticky: {{}} }},
  {{ to: [{{ cluster: one, weight: {} }}, {{ cluster: two, weight: {} }}], sticky: {{}} }}] }}
---
{{ kind: Cluster, name: one, endpoints: ['{first}'] }}
---
{{ kind: Cluster, name: two, endpoints: ['{}'] }}",
            weights[0], weights[1], addresses[1]
        )
    };
    let mut jar = BTreeMap::<String, String>::new();
    let mut visit = async |proxy: &TestProxy, path: &str| {
        let cookies = Vec::from_iter(jar.values().cloned()).join("; ");
        let response = get(proxy, path, &cookies).await;
        for header in response.header("set-cookie").iter() {
            let cookie = header.split_once("; ").unwrap().0;
            jar.insert(cookie.split_once('=').unwrap().0.into(), cookie.into());
        }
        (
            response.text().to_owned(),
            response.header("set-cookie").len(),
        )
    };
    let mut proxy = node(1, &yaml(addresses[0], [1, 0])).await;
    assert_eq!(visit(&proxy, "/").await.0, "a");
    proxy.apply(&yaml(addresses[2], [0, 1])).await;
    assert_eq!(visit(&proxy, "/").await.0, "b");

    // The client still has the cookie for `a`, which the other route needs.
    proxy.apply(&yaml(addresses[0], [1, 1])).await;
    for _ in 0..SESSIONS {
        assert_eq!(visit(&proxy, "/").await, ("b".into(), 0));
        assert_eq!(visit(&proxy, "/one").await, ("a".into(), 0));
    }
}

#[tokio::test]
async fn one_healthy_endpoint_gets_everything_unless_a_panic_threshold_is_set() {
    let (_backends, addresses) = backends().await;
    let mut proxy = TestProxy::start(&config("", PROBED, &addresses)).await;
    fail_probes(&proxy, &addresses[..2], 1).await;
    let in_a_row = async {
        let mut count = 0;
        while count < SESSIONS {
            count = if proxy.get("/").await.text() == "c" {
                count + 1
            } else {
                0
            };
        }
    };
    timeout(TIMEOUT, in_a_row).await.unwrap();
    assert!(!proxy.server.is_in_panic_mode("default/web", None));
    let explicit = format!("{PROBED}\npanic_threshold: 50");
    proxy.apply(&config("", &explicit, &addresses)).await;
    assert!(proxy.server.is_in_panic_mode("default/web", None));
}
