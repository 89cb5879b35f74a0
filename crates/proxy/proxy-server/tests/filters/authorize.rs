//! Tests of `authorize` through the proxy.

use std::net::SocketAddr;

use testkit::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT, TestProxy};
use crate::pki::{Authority, connect};
use crate::support::{Gateway, PROTOCOLS, Protocol, with_filters};

const GUIDE: &str = include_str!("../../../../../docs/traffic/filters/authorize.md");
const BILLING: &[(&str, &str)] = &[("x-team", "billing")];

#[tokio::test]
async fn the_example_of_the_guide_allows_and_denies_over_every_protocol() {
    let gateway = Gateway::from_guide(GUIDE).await;
    for protocol in PROTOCOLS {
        gateway.get(protocol, "/public/a", &[]).await.assert_ok();
        gateway.get(protocol, "/orders", BILLING).await.assert_ok();
        let denied = gateway.get(protocol, "/orders", &[]).await;
        denied.assert_rejected(protocol, 403, 7);
    }
    assert_eq!(gateway.upstream.requests().len(), 6);
    assert_eq!(gateway.results("authorize", "allowed"), 6);
    assert_eq!(gateway.results("authorize", "denied"), 3);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn other_spellings_of_a_path_and_a_forged_address_do_not_evade_a_rule() {
    let gateway = Gateway::from_guide(GUIDE).await;
    let headers = [BILLING[0], ("x-forwarded-for", "10.0.0.1")];
    let mut last_id = String::new();
    for path in ["/admin", "/public/../admin/x", "/%61dmin", "//admin"] {
        let denied = gateway.get(Protocol::Http1, path, &headers).await;
        assert_eq!(denied.status, 403, "{path}");
        last_id = denied.header("x-request-id").to_owned();
    }
    let line = gateway.log_line(&last_id).await;
    assert_eq!(line["flags"], "FD");
    assert_eq!(line["filter"], "authorize");
    assert_eq!(line["rule"], "admin-from-outside");
}

#[tokio::test]
async fn a_trusted_proxy_supplies_the_client_address() {
    let yaml = with_filters("[{ authorize: { allow: [{ client_ips: [10.0.0.0/8] }] } }]");
    let yaml = yaml.replace("protocol: http", "protocol: http\ntrusted_hops: 1");
    let gateway = Gateway::start(&yaml).await;
    for (list, status) in [("1.1.1.1, 10.0.0.1", 200), ("10.0.0.1, 1.1.1.1", 403)] {
        let headers = [("x-forwarded-for", list)];
        assert_eq!(
            gateway.get(Protocol::Http1, "/", &headers).await.status,
            status
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_dry_run_only_logs_and_counts() {
    let filters = "[{ authorize: { dry_run: true, deny: [{ name: everyone }] } }]";
    let gateway = Gateway::start(&with_filters(filters)).await;
    let id = [("x-request-id", "dry")];
    gateway.get(Protocol::Http2, "/", &id).await.assert_ok();
    let line = gateway.log_line("dry").await;
    assert_eq!(line["would_reject_rule"], "everyone");
    assert_eq!(line["flags"], "-");
    assert_eq!(gateway.results("authorize", "would_deny"), 1);
}

#[tokio::test]
async fn an_identity_comes_from_the_verified_certificate() {
    let ca = Authority::new();
    let yaml = format!(
        "kind: Listener\nname: edge\nbind: EDGE\nprotocol: http\n\
         tls: {{ certificates: [{}], client_certificate: {{ trusted_ca: {}, mode: optional }} }}\n\
         filters: [{{ authorize: {{ allow: [{{ identities: [web.internal] }}] }} }}]\n---\n\
         kind: VirtualHost\nname: all\ndomains: ['*']\nroutes: [{{ respond: {{ status: 200 }} }}]\n",
        ca.issue("own", &["a.example"]).yaml(),
        ca.ca().display(),
    );
    let proxy = TestProxy::start(&yaml).await;
    let (web, db) = (
        ca.issue("web", &["web.internal"]),
        ca.issue("db", &["db.internal"]),
    );
    for (certificate, status) in [(Some(&web), 200), (Some(&db), 403), (None, 403)] {
        let mut client = connect(ca.client(certificate), proxy.address("edge"), "a.example").await;
        let forged = "x-forwarded-client-cert: DNS=web.internal";
        client
            .send(&format!("GET / HTTP/1.1\r\nhost: a\r\n{forged}\r\n\r\n"))
            .await;
        assert_eq!(client.response().await.status, status);
    }
}

/// A listener that accepts only the client 127.0.0.2.
fn connection_config(protocol: &str, upstream: SocketAddr) -> String {
    format!(
        "kind: Defaults\naccess_log: json\n---\n\
         kind: Listener\nname: edge\nbind: EDGE\nprotocol: {protocol}\nto: up\n\
         filters: [{{ authorize: {{ allow: [{{ client_ips: [127.0.0.2] }}] }} }}]\n---\n\
         kind: Cluster\nname: up\nendpoints: ['{upstream}']\n"
    )
}

/// Sends `data` from the address `from`, and returns what arrives until the connection closes.
async fn exchange(proxy: &TestProxy, from: &str, data: &str) -> String {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
    let mut stream = socket.connect(proxy.address("edge")).await.unwrap();
    stream.write_all(data.as_bytes()).await.unwrap();
    let mut received = String::new();
    // A denied connection may be reset.
    let _ = timeout(TIMEOUT, stream.read_to_string(&mut received))
        .await
        .unwrap();
    received
}

async fn greeter() -> Backend {
    Backend::raw(async |mut stream, _| stream.write_all(b"hello").await.unwrap()).await
}

async fn wait_for_denial_in_log(proxy: &TestProxy) {
    let is_denial = |line: &serde_json::Value| line["rule"] == "no allow rule matches";
    eventually("the denial", || proxy.log.lines().iter().any(is_denial)).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_tcp_listener_closes_denied_connections() {
    let upstream = greeter().await;
    let proxy = TestProxy::start(&connection_config("tcp", upstream.address)).await;
    assert_eq!(exchange(&proxy, "127.0.0.2", "").await, "hello");
    assert_eq!(exchange(&proxy, "127.0.0.3", "").await, "");
    wait_for_denial_in_log(&proxy).await;
}

#[tokio::test]
async fn a_tcp_listener_checks_the_address_in_the_proxy_header() {
    let upstream = greeter().await;
    let yaml = connection_config("tcp\nproxy_protocol: required", upstream.address);
    let proxy = TestProxy::start(&yaml).await;
    let header = |client| format!("PROXY TCP4 {client} 127.0.0.1 1 2\r\n");
    assert_eq!(
        exchange(&proxy, "127.0.0.3", &header("127.0.0.2")).await,
        "hello"
    );
    assert_eq!(
        exchange(&proxy, "127.0.0.2", &header("127.0.0.3")).await,
        ""
    );
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_udp_listener_drops_denied_datagrams() {
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let proxy = TestProxy::start(&connection_config("udp", upstream.local_addr().unwrap())).await;
    let send = async |from: &str| {
        let client = UdpSocket::bind((from, 0)).await.unwrap();
        let sent = client.send_to(from.as_bytes(), proxy.address("edge")).await;
        sent.unwrap();
    };
    send("127.0.0.3").await;
    wait_for_denial_in_log(&proxy).await;
    send("127.0.0.2").await;
    let mut buffer = [0; 16];
    let received = timeout(TIMEOUT, upstream.recv(&mut buffer)).await;
    assert_eq!(&buffer[..received.unwrap().unwrap()], b"127.0.0.2");
}
