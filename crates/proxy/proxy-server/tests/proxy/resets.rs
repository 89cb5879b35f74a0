//! A TCP reset reaches the other side as a reset, after the data before it, and a close as a close.

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::endings::{accepting, assert_ends_are_kept, skip_head};
use crate::harness::{TIMEOUT, TestProxy, connect_tcp};

/// `listener` are the Listener's last fields and further documents. The client sends `request`.
async fn check(listener: &str, request: &str) {
    let (backend, mut accepted) = accepting().await;
    let proxy = TestProxy::start(&format!(
        "{{kind: Cluster, name: db, endpoints: ['{}']}}\n---\n\
         kind: Listener\nname: edge\nbind: \"EDGE\"\n{listener}",
        backend.address
    ))
    .await;
    assert_ends_are_kept(async || {
        let mut client = connect_tcp(proxy.address("edge")).await;
        client.write_all(request.as_bytes()).await.unwrap();
        let mut server = timeout(TIMEOUT, accepted.recv()).await.unwrap().unwrap();
        if request.starts_with("GET") {
            skip_head(&mut server).await;
            let response = "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: raw\r\n\r\n";
            server.write_all(response.as_bytes()).await.unwrap();
        }
        if !request.is_empty() {
            skip_head(&mut client).await;
        }
        (client, server)
    })
    .await;
}

const TUNNELS: &str = "protocol: http\n---\n\
    {kind: VirtualHost, name: all, domains: ['*'], routes: [{to: db, upgrades: [connect, raw]}]}";

#[tokio::test]
async fn on_a_tcp_listener() {
    check("protocol: tcp\nto: db", "").await;
}

#[tokio::test]
async fn in_a_connect_tunnel() {
    check(TUNNELS, "CONNECT db:1 HTTP/1.1\r\nhost: db:1\r\n\r\n").await;
}

#[tokio::test]
async fn after_an_upgrade() {
    let request = "GET / HTTP/1.1\r\nhost: db\r\nconnection: upgrade\r\nupgrade: raw\r\n\r\n";
    check(TUNNELS, request).await;
}
