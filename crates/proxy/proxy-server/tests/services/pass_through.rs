//! Requests on the proxy port for hosts outside the mesh.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use proxy_server::{Egress, EgressError, ProxyOptions, ServiceOptions};
use tokio::io::AsyncWriteExt as _;

use crate::endings::{accepting, assert_ends_are_kept, skip_head};
use crate::harness::{Backend, Client, TestProxy, connect_tcp, fresh_address, ok};
use crate::support::{Mesh, SERVICES, connect, expect, get, greeter, listeners, service_options};

/// Resolves `outside.test` to an address that refuses connections, and then to the test's server.
struct Outside(SocketAddr);

impl Egress for Outside {
    fn resolve(&self, host: &str, _: u16) -> BoxFuture<'_, Result<Vec<SocketAddr>, EgressError>> {
        Box::pin(std::future::ready(match host {
            "outside.test" => Ok(vec![fresh_address(), self.0]),
            _ => Err(EgressError::Unresolved),
        }))
    }
}

/// A connection to the proxy port of a node whose outside host is `server`.
async fn proxy_to(server: &Backend) -> (TestProxy, Client) {
    let options = ProxyOptions {
        services: Some(ServiceOptions {
            egress: Arc::new(Outside(server.address)),
            ..service_options(Arc::default())
        }),
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, SERVICES).await;
    let client = Client::connect(listeners(&proxy).proxy_port.unwrap()).await;
    (proxy, client)
}

#[tokio::test]
async fn a_request_passes_unchanged_and_its_connection_can_then_call_services() {
    let server = Backend::http(|request| match request.body.is_empty() {
        true => ok("page"),
        false => b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\nX-Case: 1\r\n\
                   Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"
            .to_vec(),
    });
    let server = server.await;
    let (_proxy, mut client) = proxy_to(&server).await;
    let request = "POST http://outside.test:81/a/..//%2f?q HTTP/1.1\r\nHost: other\r\nX-Case: 2\r\n\
        Proxy-Connection: keep-alive\r\nProxy-Authorization: x\r\nContent-Length: 4\r\n\r\nbody";
    client.send(request).await;
    assert_eq!(client.response().await.status, 100);
    let response = client.response().await;
    assert_eq!((response.status, response.text()), (201, "ok"));
    assert!(response.head.contains("X-Case: 1"), "{response:?}");
    let seen = &server.seen()[0];
    let head = "POST /a/..//%2f?q HTTP/1.1\r\nHost: outside.test:81\r\nX-Case: 2\r\n\
        Content-Length: 4\r\nConnection: close";
    assert_eq!((seen.head.trim_end(), &*seen.body), (head, &b"body"[..]));

    assert_eq!(
        get(&mut client, "http://api.skein/").await.text(),
        "no healthy upstream\n"
    );
    assert_eq!(
        get(&mut client, "http://outside.test/").await.text(),
        "page"
    );
    let unknown = get(&mut client, "http://unknown.test/").await;
    assert_eq!(
        (unknown.status, unknown.text()),
        (503, "the host cannot be resolved\n")
    );
    assert_eq!(server.seen().len(), 2);
}

#[tokio::test]
async fn a_tunnel_keeps_half_close() {
    let server = greeter().await;
    let (_proxy, mut client) = proxy_to(&server).await;
    client.send(&(connect("outside.test:443") + "early")).await;
    expect(&mut client, "HTTP/1.1 200 OK\r\n\r\nhello early").await;
    client.stream.shutdown().await.unwrap();
    expect(&mut client, " bye").await;
    assert!(client.is_closed_cleanly().await);
}

#[tokio::test]
async fn a_tunnel_passes_on_a_reset_after_its_data() {
    let (server, mut accepted) = accepting().await;
    let (proxy, _) = proxy_to(&server).await;
    assert_ends_are_kept(async || {
        let mut client = connect_tcp(listeners(&proxy).proxy_port.unwrap()).await;
        let request = connect("outside.test:443");
        client.write_all(request.as_bytes()).await.unwrap();
        skip_head(&mut client).await;
        (client, accepted.recv().await.unwrap())
    })
    .await;
}

#[tokio::test]
async fn a_truncated_response_is_not_completed() {
    let server = Backend::raw(|mut stream, _| async move {
        crate::harness::read_head(&mut stream, &mut Vec::new()).await;
        let partial = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n";
        stream.write_all(partial).await.unwrap();
    });
    let server = server.await;
    let (_proxy, mut client) = proxy_to(&server).await;
    client
        .send("GET http://outside.test/ HTTP/1.1\r\nhost: outside.test\r\n\r\n")
        .await;
    assert!(client.try_response().await.is_none());
}

#[tokio::test]
async fn nothing_is_passed_through_to_this_machine() {
    let (mesh, local) = (Mesh::start("").await, Backend::with_body("private").await);
    for host in ["127.0.0.1", "[::ffff:127.0.0.1]"] {
        let authority = format!("{host}:{}", local.address.port());
        let response = mesh.get(&format!("http://{authority}/")).await;
        assert_eq!(response.status, 403, "{response:?}");
        assert!(response.text().ends_with("add the host to no_proxy\n"));
        let mut client = mesh.proxy().await;
        client.send(&connect(&authority)).await;
        assert_eq!(client.response().await.status, 403);
    }
    assert!(local.seen().is_empty());
}
