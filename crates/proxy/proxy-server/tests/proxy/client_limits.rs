//! Routes by client address, and limits on one client's connections and requests.

use proxy_config::filter::api_key::KeyHash;
use testkit::eventually;
use tokio::io::AsyncWriteExt;

use crate::harness::{Backend, Client, Response, TestProxy, config, ok, read_head};
use crate::http2;

const IN_FLIGHT: &str = "skein_rate_limit_in_flight";
const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n";

/// Never ends `/silent`, `/stream` or `/tunnel`, and closes the connection for `/close`.
async fn backend() -> Backend {
    Backend::raw(|mut stream, _| async move {
        let mut buffer = Vec::new();
        while let Some(head) = read_head(&mut stream, &mut buffer).await {
            let response = match head.split(' ').nth(1).unwrap() {
                "/close" => return,
                "/silent" => Vec::new(),
                "/stream" => b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n".to_vec(),
                "/tunnel" => format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n").into(),
                _ => ok("ok"),
            };
            let _ = stream.write_all(&response).await;
        }
    })
    .await
}

/// The listener accepts PROXY headers, and has these further `fields`.
fn listener_config(fields: &str, route: &str, backend: &Backend) -> String {
    let listener = format!("protocol: http\nproxy_protocol: optional\n{fields}");
    let route = format!("upgrades: [websocket]\n    {route}");
    let yaml = config(&route, "", &[backend.address]).replace("protocol: http", &listener);
    yaml + "---\n{ kind: Defaults, access_log: json, drain_timeout: 1s }"
}

async fn send_from(proxy: &TestProxy, ip: &str, path: &str, headers: &str) -> Client {
    let addresses = match ip.contains(':') {
        true => format!("TCP6 {ip} ::1"),
        false => format!("TCP4 {ip} 127.0.0.1"),
    };
    let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n{headers}\r\n");
    let mut client = proxy.connect().await;
    client
        .send(&format!("PROXY {addresses} 1 2\r\n{request}"))
        .await;
    client
}

async fn get_from(proxy: &TestProxy, ip: &str, headers: &str) -> Response {
    send_from(proxy, ip, "/", headers).await.response().await
}

/// A connection that has served a request, unless it was closed instead.
async fn open_from(proxy: &TestProxy, ip: &str) -> Option<Client> {
    let mut client = send_from(proxy, ip, "/", "").await;
    client.try_response().await.map(|_| client)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn routes_and_open_tunnels_follow_the_trusted_client_address() {
    let backend = backend().await;
    let route = "match: { client_ips: [10.0.0.0/8, 'fd00::/8'] }";
    let yaml = listener_config("trusted_proxies: [192.0.2.1]", route, &backend);
    let mut proxy = TestProxy::start(&yaml).await;
    for (peer, forwarded, status) in [
        ("10.0.0.1", "11.0.0.1", 200),
        ("::ffff:10.0.0.1", "", 200),
        ("fd00::1", "", 200),
        ("192.0.2.2", "10.0.0.1", 404),
        ("192.0.2.1", "::ffff:10.0.0.1", 200),
        ("192.0.2.1", "10.0.0.1, 11.0.0.1", 404),
    ] {
        let response = get_from(&proxy, peer, &format!("x-forwarded-for: {forwarded}\r\n")).await;
        assert_eq!(response.status, status, "{peer} {forwarded}");
    }

    let forwarded = format!("{UPGRADE}x-forwarded-for: 10.0.0.1\r\n");
    let mut kept = send_from(&proxy, "192.0.2.1", "/tunnel", &forwarded).await;
    let mut ended = send_from(&proxy, "10.1.0.1", "/tunnel", UPGRADE).await;
    for tunnel in [&mut kept, &mut ended] {
        assert!(tunnel.head().await.unwrap().starts_with("HTTP/1.1 101"));
    }
    proxy
        .apply(&yaml.replace("10.0.0.0/8", "10.0.0.0/16"))
        .await;
    assert!(ended.is_closed().await);
    kept.send("GET / HTTP/1.1\r\n\r\n").await;
    assert_eq!(kept.response().await.text(), "ok");
}

#[tokio::test]
async fn connections_count_by_client_across_workers_and_config_changes() {
    let backend = backend().await;
    let fields =
        "trusted_proxies: [192.0.2.1]\nconnections_per_client: { max: 2, exempt: [192.0.2.2] }";
    let yaml = listener_config(fields, "", &backend);
    let mut proxy = TestProxy::start(&yaml).await;
    let mut open = Vec::new();
    for (ip, admitted) in [
        ("10.0.0.1", 2),
        ("::ffff:10.0.0.1", 0),
        ("::ffff:10.0.0.2", 2),
        ("fd00::1", 2),
        ("fd00::2", 0),
        ("fd00:0:0:1::1", 2),
        ("192.0.2.1", 5),
        ("192.0.2.2", 5),
    ] {
        let before = open.len();
        for _ in 0..5 {
            open.extend(open_from(&proxy, ip).await);
        }
        assert_eq!(open.len() - before, admitted, "{ip}");
    }
    eventually("a logged rejection", || {
        proxy.log.lines().iter().any(|it| it["flags"] == "RL")
    })
    .await;

    proxy.apply(&yaml.replace("max: 2", "max: 3")).await;
    open.push(open_from(&proxy, "10.0.0.1").await.unwrap());
    assert!(open_from(&proxy, "10.0.0.1").await.is_none());
    drop(open);
    proxy
        .wait_for_metric("http_downstream_cx_active", "", 0.0)
        .await;
    assert!(open_from(&proxy, "10.0.0.1").await.is_some());
}

#[tokio::test]
async fn a_plain_tcp_listener_limits_its_peers() {
    let backend = backend().await;
    let listener = "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: web";
    let cluster = format!(
        "{{ kind: Cluster, name: web, endpoints: ['{}'] }}",
        backend.address
    );
    let proxy = TestProxy::start(&format!(
        "{listener}\nconnections_per_client: {{ max: 1 }}\n---\n{cluster}"
    ))
    .await;
    let mut first = proxy.connect().await;
    first.send("GET / HTTP/1.1\r\n\r\n").await;
    assert_eq!(first.response().await.status, 200);
    assert!(proxy.connect().await.is_closed().await);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_request_counts_until_it_ends_in_any_way() {
    let backend = backend().await;
    let yaml = listener_config(
        "filters: [rate_limit: { concurrent: 1, by: client_ip }]",
        "",
        &backend,
    );
    let mut proxy = TestProxy::start(&yaml).await;
    for (path, headers) in [("/silent", ""), ("/stream", ""), ("/tunnel", UPGRADE)] {
        let mut client = send_from(&proxy, "10.0.0.1", path, headers).await;
        if path != "/silent" {
            client.head().await.unwrap();
        }
        proxy.wait_for_metric(IN_FLIGHT, "", 1.0).await;
        assert_eq!(get_from(&proxy, "10.0.0.1", "").await.status, 429, "{path}");
        assert_eq!(get_from(&proxy, "10.0.0.2", "").await.status, 200, "{path}");
        drop(client);
        proxy.wait_for_metric(IN_FLIGHT, "", 0.0).await;
    }
    assert!(proxy.get("/close").await.status >= 502);
    proxy.wait_for_metric(IN_FLIGHT, "", 0.0).await;

    let client = http2::Client::connect(proxy.address("edge")).await;
    let stream = client
        .start(http2::request_to("GET", "/silent"), true)
        .await;
    proxy.wait_for_metric(IN_FLIGHT, "", 1.0).await;
    proxy
        .apply(&yaml.replace("by:", "requests: 1, per: 1d, by:"))
        .await;
    assert_eq!(proxy.get("/").await.header("retry-after"), ["1"]);
    drop(stream);
    proxy.wait_for_metric(IN_FLIGHT, "", 0.0).await;
    assert_eq!(
        proxy.get("/").await.status,
        200,
        "the rejection took no token"
    );
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn plans_select_the_limit_and_headers_report_the_closest() {
    let keys = ["a", "b", "pro", "ops"].map(|it| format!("{it}: '{}'", KeyHash::of(it.as_bytes())));
    let filters = format!(
        "filters:
  - api_key: {{ optional: true, keys: {{ {} }} }}
  - rate_limit: {{ requests: 1, per: 1d, by: user, headers: true, exempt: [10.0.0.9], plans: [
      {{ name: pro, users: [pro], requests: 3 }}, {{ name: ops, users: [ops], unlimited: true }}] }}
  - {{ name: wide, rate_limit: {{ requests: 99, per: 500ms, headers: true }} }}",
        keys.join(", ")
    );
    let backend = backend().await;
    let yaml = listener_config(&filters, "", &backend);
    let mut proxy = TestProxy::start(&yaml).await;
    for (ip, key, status, policy, remaining) in [
        ("10.0.0.1", "a", 200, "1;w=86400", "0"),
        ("10.0.0.2", "a", 429, "1;w=86400", "0"),
        ("10.0.0.1", "b", 200, "1;w=86400", "0"),
        ("10.0.0.1", "pro", 200, "3;w=86400", "2"),
        ("10.0.0.1", "pro", 200, "3;w=86400", "1"),
        ("10.0.0.1", "", 200, "1;w=86400", "0"),
        ("10.0.0.2", "", 200, "1;w=86400", "0"),
        ("10.0.0.2", "", 429, "1;w=86400", "0"),
        ("10.0.0.9", "a", 200, "198;w=1;burst=99", ""),
        ("10.0.0.1", "ops", 200, "198;w=1;burst=99", ""),
    ] {
        let response = get_from(&proxy, ip, &format!("x-api-key: {key}\r\n")).await;
        assert_eq!(response.status, status, "{ip} {key}");
        assert_eq!(response.header("ratelimit-policy"), [policy]);
        assert!(response.header("ratelimit-remaining")[0].starts_with(remaining));
        assert!(
            status == 200 || response.header("ratelimit-reset") == response.header("retry-after")
        );
    }

    // Moving one user to another plan resets no other bucket.
    proxy.apply(&yaml.replace("[pro]", "[pro, b]")).await;
    for (key, status) in [("a", 429), ("b", 200), ("pro", 200), ("pro", 429)] {
        let response = get_from(&proxy, "10.0.0.1", &format!("x-api-key: {key}\r\n")).await;
        assert_eq!(response.status, status, "{key}");
    }
    let rule = "3 per 1d by user (plan pro)";
    eventually(rule, || {
        proxy.log.lines().iter().any(|it| it["rule"] == rule)
    })
    .await;
}

#[tokio::test]
async fn an_escaped_slash_does_not_evade_a_plan() {
    let yaml = "
{ kind: Listener, name: edge, bind: 'EDGE', protocol: http, proxy_protocol: optional }
---
kind: VirtualHost
name: all
domains: ['*']
escaped_slashes: keep
filters:
  - rate_limit:
      requests: 100
      per: 1h
      plans: [{ name: login, match: { path_prefix: /api/login }, requests: 1 }]
routes: [{ respond: { status: 200 } }]";
    let proxy = TestProxy::start(yaml).await;
    for (path, status) in [
        ("/api/login", 200),
        ("/api/login", 429),
        ("/api%2Flogin", 400),
        ("/api/a%2Fb", 200),
    ] {
        let mut client = send_from(&proxy, "10.0.0.1", path, "").await;
        assert_eq!(client.response().await.status, status, "{path}");
    }
}
