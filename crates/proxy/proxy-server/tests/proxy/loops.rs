//! Traffic that comes back to the proxy's own listeners: loops end, and chains work.

use std::io::ErrorKind;
use std::net::SocketAddr;

use testkit::eventually;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::harness::{Backend, Client, TIMEOUT, TestProxy, fresh_address};

/// The client's request, and eight that came back.
const LOOP_REQUESTS: usize = 9;

/// An HTTP listener with a virtual host of its own.
fn site(name: &str, bind: SocketAddr, routes: &str) -> String {
    format!(
        "{{kind: Listener, name: {name}, bind: '{bind}', protocol: http}}\n---\n\
         {{kind: VirtualHost, name: {name}, listeners: [{name}], domains: ['*'], routes: [{routes}]}}"
    )
}

fn relay(name: &str, protocol: &str, bind: SocketAddr, to: SocketAddr) -> String {
    format!("{{kind: Listener, name: {name}, bind: '{bind}', protocol: {protocol}, to: '{to}'}}")
}

fn to(address: SocketAddr) -> String {
    format!("{{to: '{address}'}}")
}

async fn start(documents: &[String]) -> TestProxy {
    let defaults = "---\n{kind: Defaults, access_log: json}";
    TestProxy::start(&format!("{}\n{defaults}", documents.join("\n---\n"))).await
}

/// The number of logged requests that have the loop flag.
fn flagged(proxy: &TestProxy) -> usize {
    let lines = proxy.log.lines();
    lines.iter().filter(|line| line["flags"] == "LD").count()
}

async fn assert_loop(proxy: &TestProxy) {
    let response = proxy.get("/").await;
    assert_eq!(response.status, 502);
    assert!(response.header("proxy-status")[0].contains("error=proxy_loop_detected"));
    eventually("every hop is logged", || flagged(proxy) == LOOP_REQUESTS).await;
}

#[tokio::test]
async fn a_route_to_its_own_listener_ends_with_either_http_version() {
    for http in ["h1", "h2"] {
        let edge = fresh_address();
        let cluster = format!("{{kind: Cluster, name: app, endpoints: ['{edge}'], http: {http}}}");
        assert_loop(&start(&[site("edge", edge, "{to: app}"), cluster]).await).await;
    }
}

#[tokio::test]
async fn retries_do_not_multiply_a_loop() {
    let edge = fresh_address();
    let route = format!("{{to: '{edge}', retry: {{when: [gateway-error], times: 2}}}}");
    assert_loop(&start(&[site("edge", edge, &route)]).await).await;
}

#[tokio::test]
async fn a_loop_ends_with_another_spelling_of_the_address() {
    let edge = fresh_address();
    let SocketAddr::V4(own) = edge else {
        panic!("{edge} is not an IPv4 address");
    };
    let mapped = SocketAddr::from((own.ip().to_ipv6_mapped(), own.port()));
    assert_loop(&start(&[site("edge", edge, &to(mapped))]).await).await;
}

#[tokio::test]
async fn a_loop_through_a_second_listener_ends() {
    let (edge, other) = (fresh_address(), fresh_address());
    let sites = [
        site("edge", edge, &to(other)),
        site("other", other, &to(edge)),
    ];
    assert_loop(&start(&sites).await).await;

    let (edge, other) = (fresh_address(), fresh_address());
    let mixed = [
        site("edge", edge, &to(other)),
        relay("other", "tcp", other, edge),
    ];
    assert_loop(&start(&mixed).await).await;
}

#[tokio::test]
async fn a_loop_ends_in_a_cluster_that_lists_the_listener_of_each_node() {
    let first = fresh_address();
    let SocketAddr::V4(own) = first else {
        panic!("{first} is not an IPv4 address");
    };
    // `fresh_address` never sets this bit.
    let second = SocketAddr::from(((own.ip().to_bits() | 1 << 23).to_be_bytes(), own.port()));
    let cluster = format!("{{kind: Cluster, name: app, endpoints: ['{first}', '{second}']}}");
    let one = start(&[site("edge", first, "{to: app}"), cluster.clone()]).await;
    let two = start(&[site("edge", second, "{to: app}"), cluster]).await;
    assert_eq!(one.get("/").await.status, 502);
    let all = || flagged(&one) + flagged(&two) == LOOP_REQUESTS;
    eventually("every hop is logged", all).await;
}

#[tokio::test]
async fn a_mirror_to_its_own_listener_ends() {
    let (edge, backend) = (fresh_address(), Backend::with_body("app").await);
    let route = format!("{{to: '{}', mirror: [{{to: copy}}]}}", backend.address);
    let cluster = format!("{{kind: Cluster, name: copy, endpoints: ['{edge}']}}");
    let proxy = start(&[site("edge", edge, &route), cluster]).await;
    assert_eq!(proxy.get("/").await.text(), "app");
    eventually("the last copy is refused", || flagged(&proxy) == 1).await;
}

#[tokio::test]
async fn a_chain_that_ends_works_and_the_application_sees_no_count() {
    let backend = Backend::with_body("app").await;
    let [edge, inner, last] = [(); 3].map(|()| fresh_address());
    let rewrite = format!("{{match: {{path: /old}}, rewrite: {{path: /new}}, to: '{edge}'}}");
    let proxy = start(&[
        site("edge", edge, &format!("{rewrite}, {}", to(inner))),
        site("inner", inner, &to(last)),
        relay("last", "tcp", last, backend.address),
    ])
    .await;
    assert_eq!(proxy.get("/old").await.text(), "app");
    let mut client = Client::connect(inner).await;
    client
        .send("GET / HTTP/1.1\r\nhost: a\r\nx-skein-loop: 1\r\n\r\n")
        .await;
    assert_eq!(client.response().await.text(), "app");
    let seen = backend.seen();
    assert_eq!(seen.len(), 2);
    assert!(
        seen.iter()
            .all(|request| request.header("x-skein-loop").is_empty())
    );
}

#[tokio::test]
async fn a_client_cannot_fake_a_loop() {
    let backend = Backend::with_body("app").await;
    let [edge, inner] = [(); 2].map(|()| fresh_address());
    let proxy = start(&[
        site("edge", edge, &to(inner)),
        site("inner", inner, &to(backend.address)),
    ])
    .await;
    for forged in ["8", "a,a,a,a,a,a,a,a,a"] {
        let mut client = proxy.connect().await;
        client
            .send(&format!(
                "GET / HTTP/1.1\r\nhost: a\r\nx-skein-loop: {forged}\r\n\r\n"
            ))
            .await;
        assert_eq!(client.response().await.text(), "app");
    }
}

#[tokio::test]
async fn a_tcp_loop_is_refused_at_the_first_connection() {
    for is_direct in [true, false] {
        let (edge, other) = (fresh_address(), fresh_address());
        let next = if is_direct { edge } else { other };
        let relays = [
            relay("edge", "tcp", edge, next),
            relay("other", "tcp", other, edge),
        ];
        let proxy = start(&relays).await;
        // The reset can arrive before `connect` returns.
        let read = async { TcpStream::connect(edge).await?.read(&mut [0]).await };
        let error = timeout(TIMEOUT, read).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
        eventually("the connection is logged", || flagged(&proxy) == 1).await;
        assert_eq!(proxy.log.lines().len(), 1);
    }
}

#[tokio::test]
async fn a_chain_of_tcp_listeners_works() {
    let backend = Backend::with_body("app").await;
    let (edge, other) = (fresh_address(), fresh_address());
    let relays = [
        relay("edge", "tcp", edge, other),
        relay("other", "tcp", other, backend.address),
    ];
    assert_eq!(start(&relays).await.get("/").await.text(), "app");
}

#[tokio::test]
async fn a_udp_loop_opens_no_session() {
    let edge = fresh_address();
    let proxy = start(&[relay("edge", "udp", edge, edge)]).await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.send_to(b"query", edge).await.unwrap();
    let is_counted = |line: &str| line.contains("\"LD\"") && line.ends_with(" 1");
    eventually("the datagram is dropped", || {
        proxy.metrics().lines().any(is_counted)
    })
    .await;
}
