//! NTLM and Negotiate: an authenticated upstream connection stays with its client.

use std::collections::HashSet;

use parking_lot::Mutex;
use proxy_server::ProxyOptions;
use testkit::eventually;
use tokio::io::AsyncWriteExt;

use crate::harness::{Backend, Client, Response, TestProxy, config, ok, read_head};
use crate::http2;
use crate::pki::Authority;

const CHALLENGE: &[u8] =
    b"HTTP/1.1 401 Unauthorized\r\nwww-authenticate: Basic realm=\"a\", NTLM\r\ncontent-length: 0\r\n\r\n";

/// A server that remembers which connections have signed in. `/login` challenges all others.
async fn server() -> Backend {
    let signed_in = Mutex::new(HashSet::new());
    Backend::http(move |seen| {
        let mut signed_in = signed_in.lock();
        if !seen.header("authorization").is_empty() {
            signed_in.insert(seen.connection);
        }
        match signed_in.contains(&seen.connection) {
            true => ok("alice"),
            false if seen.head.starts_with("GET /login") => CHALLENGE.to_vec(),
            false => ok("anonymous"),
        }
    })
    .await
}

/// One worker, so that all clients share one pool.
async fn start(yaml: &str) -> TestProxy {
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    TestProxy::start_with(options, yaml).await
}

async fn get(client: &mut Client, path: &str, headers: &str) -> Response {
    let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n{headers}\r\n");
    client.send(&request).await;
    client.response().await
}

const NTLM: &str = "authorization: NTLM TlRMTVNTUAAD\r\n";

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_authenticated_connection_serves_only_its_client_and_closes_with_it() {
    for credentials in [NTLM, "Authorization: negotiate YII=\r\n"] {
        let server = server().await;
        let proxy = start(&config("", "", &[server.address])).await;
        let mut alice = proxy.connect().await;
        assert_eq!(get(&mut alice, "/", credentials).await.text(), "alice");
        assert_eq!(proxy.get("/").await.text(), "anonymous");
        // An idle client connection is parked, and keeps its session through that.
        proxy
            .wait_for_metric("http_downstream_cx_parked", "", 1.0)
            .await;
        assert_eq!(get(&mut alice, "/", "").await.text(), "alice");
        assert_eq!(proxy.get("/").await.text(), "anonymous");
        proxy
            .wait_for_metric("cluster_upstream_cx_active", "", 2.0)
            .await;
        drop(alice);
        proxy
            .wait_for_metric("cluster_upstream_cx_active", "", 1.0)
            .await;
        assert_eq!(proxy.get("/").await.text(), "anonymous");
    }
}

#[tokio::test]
async fn a_challenge_reserves_the_connection_even_if_the_config_removes_the_header() {
    let server = server().await;
    let route = "headers: { response: { remove: [www-authenticate] } }";
    let proxy = start(&config(route, "", &[server.address])).await;
    let mut alice = proxy.connect().await;
    assert_eq!(get(&mut alice, "/login", "").await.status, 401);
    proxy.get("/").await;
    get(&mut alice, "/login", NTLM).await;
    let connections: Vec<_> = server.seen().iter().map(|seen| seen.connection).collect();
    assert_eq!(connections, [0, 1, 0]);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_client_stays_at_its_endpoint_despite_balancing_splits_and_hedging() {
    let servers = [server().await, server().await, server().await];
    let hedge = "retry: { when: [reset], times: 2, per_try_timeout: 1ms, hedge: true }";
    let endpoints = [servers[0].address, servers[1].address];
    let yaml = config(hedge, "balance: round_robin", &endpoints)
        .replace("to: web", "to: { web: 1, other: 1 }")
        + &format!(
            "---\nkind: Cluster\nname: other\nendpoints: [\"{}\"]\n",
            servers[2].address
        );
    let proxy = start(&yaml).await;
    let mut alice = proxy.connect().await;
    get(&mut alice, "/", NTLM).await;
    for _ in 0..20 {
        assert_eq!(get(&mut alice, "/", "").await.text(), "alice");
        assert_eq!(proxy.get("/").await.text(), "anonymous");
    }
}

#[tokio::test]
async fn retried_and_mirrored_credentials_leave_no_shared_connection_behind() {
    let failing = Backend::http(|_| crate::harness::status(503, "")).await;
    let (main, shadow) = (server().await, server().await);
    let route = "retry: { when: [5xx], times: 1 }\n    mirror: [{ to: shadow }]";
    let yaml = config(
        route,
        "balance: round_robin",
        &[failing.address, main.address],
    ) + &format!(
        "---\nkind: Cluster\nname: shadow\nendpoints: [\"{}\"]\n",
        shadow.address
    );
    let proxy = start(&yaml).await;
    for round in 1..=4 {
        let mut alice = proxy.connect().await;
        assert_eq!(get(&mut alice, "/", NTLM).await.text(), "alice");
        eventually("the copy", || shadow.seen().len() == 2 * round - 1).await;
        assert_eq!(proxy.get("/").await.text(), "anonymous");
        eventually("the copy", || shadow.seen().len() == 2 * round).await;
    }
    let copies = shadow.seen();
    for signed in copies
        .iter()
        .filter(|copy| !copy.header("authorization").is_empty())
    {
        let same = copies
            .iter()
            .filter(|copy| copy.connection == signed.connection);
        assert_eq!(same.count(), 1);
    }
}

async fn sign_in(client: &http2::Client) -> String {
    let request = http2::request_to("GET", "/").header("authorization", "Negotiate YII=");
    let (response, _) = client.start(request, true).await;
    http2::read_response(response)
        .await
        .unwrap()
        .text()
        .to_owned()
}

#[tokio::test]
async fn an_http2_client_keeps_its_connection_too() {
    let server = server().await;
    let proxy = start(&config("", "", &[server.address])).await;
    let alice = http2::Client::connect(proxy.address("edge")).await;
    let bob = http2::Client::connect(proxy.address("edge")).await;
    assert_eq!(sign_in(&alice).await, "alice");
    assert_eq!(bob.get("/").await.text(), "anonymous");
    assert_eq!(proxy.get("/").await.text(), "anonymous");
    assert_eq!(alice.get("/").await.text(), "alice");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_http2_upstream_connection_is_private_too() {
    let names_connection = |(_, respond): http2::Call, number: usize| async move {
        http2::send_text(respond, number.to_string())
    };
    let server = http2::upstream(h2::server::Builder::new(), names_connection).await;
    let proxy = start(&config("", "http: h2", &[server.address])).await;
    assert_eq!(proxy.get("/").await.text(), "0");
    let mut alice = proxy.connect().await;
    assert_eq!(get(&mut alice, "/", NTLM).await.text(), "1");
    assert_eq!(proxy.get("/").await.text(), "0");
    assert_eq!(get(&mut alice, "/", "").await.text(), "1");
    drop(alice);
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 1.0)
        .await;
}

#[tokio::test]
async fn an_auto_cluster_authenticates_over_http1_although_its_endpoint_offers_http2() {
    let ca = Authority::new();
    let acceptor =
        ca.server_with_alpn(&ca.issue("upstream", &["api.example"]), &["h2", "http/1.1"]);
    let server = Backend::raw(move |stream, number| {
        let accept = acceptor.accept(stream);
        async move {
            let mut stream = accept.await.unwrap();
            if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((_, respond))) = connection.accept().await {
                    http2::send_text(respond, format!("h2 {number}"));
                }
                return;
            }
            let mut buffer = Vec::new();
            while read_head(&mut stream, &mut buffer).await.is_some() {
                stream
                    .write_all(&ok(&format!("h1 {number}")))
                    .await
                    .unwrap();
                stream.flush().await.unwrap();
            }
        }
    })
    .await;
    let trusted = ca.ca();
    let cluster = format!(
        "http: auto\ntls: {{ trusted_ca: {}, sni: api.example }}",
        trusted.display()
    );
    let proxy = start(&config("", &cluster, &[server.address])).await;
    assert_eq!(proxy.get("/").await.text(), "h2 0");
    let mut alice = proxy.connect().await;
    assert_eq!(get(&mut alice, "/", NTLM).await.text(), "h1 1");
    assert_eq!(proxy.get("/").await.text(), "h2 0");
    assert_eq!(get(&mut alice, "/", "").await.text(), "h1 1");
}
