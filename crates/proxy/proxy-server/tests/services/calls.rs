//! The ways to reach a service, and the identity of the caller.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sha1::{Digest as _, Sha1};
use testkit::eventually;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;

use crate::harness::{Backend, Client, fresh_address, read_head};
use crate::http2::{self, echo, fields, upstream};
use crate::support::{Mesh, SERVICES, address_of, connect, expect, get, greeter};

const WEB: &str = "spiffe://test.skein/ns/default/service/web";
const WEBSOCKET_GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

#[tokio::test]
async fn an_http_service_is_reached_by_proxy_by_address_and_by_connect() {
    let (mut mesh, api) = (Mesh::start("").await, Backend::with_body("api").await);
    mesh.register("api", &[&api]).await;
    for url in ["http://api.skein/a", "http://API.default.skein:9/a"] {
        assert_eq!(mesh.get(url).await.text(), "api");
    }
    // What the client has dialled decides, whatever the host.
    for mut client in [mesh.dial("api").await, mesh.connect("api.skein:80").await] {
        assert_eq!(get(&mut client, "/a").await.text(), "api");
        assert_eq!(get(&mut client, "http://web.skein/a").await.text(), "api");
    }
    let seen = api.seen();
    let hosts: Vec<_> = seen.iter().map(|it| it.header("host")[0]).collect();
    assert_eq!(
        hosts[..4],
        [
            "api.skein",
            "API.default.skein:9",
            "other.test",
            "web.skein"
        ]
    );
    for request in &seen {
        assert!(
            request.head.starts_with("GET /a HTTP/1.1"),
            "{}",
            request.head
        );
        assert_eq!(request.header("x-skein-caller"), [WEB]);
    }

    for (url, status, text) in [
        ("http://nothing.skein/", 404, "no Service has this name"),
        ("http://db.skein/", 404, "this is a TCP service"),
        ("http://web.skein/", 503, "no healthy upstream"),
    ] {
        let response = mesh.get(url).await;
        assert_eq!(response.status, status, "{url}");
        assert!(response.text().starts_with(text), "{response:?}");
    }
    let mut client = mesh.proxy().await;
    client.send(&connect("nothing.skein:80")).await;
    assert_eq!(client.response().await.status, 404);
    assert!(client.is_closed().await);
}

#[tokio::test]
async fn grpc_works_by_address_and_by_connect() {
    let rpc = upstream(h2::server::Builder::new(), echo).await;
    let mut mesh = Mesh::start("").await;
    mesh.register("rpc", &[&rpc]).await;
    for connection in [mesh.dial("rpc").await, mesh.connect("rpc.skein:443").await] {
        let client = http2::Client::on(connection.stream).await;
        let call = http2::request_to("POST", "/shop.Cart/Add").header("te", "trailers");
        let call = call.header("content-type", "application/grpc");
        let (message, status) = (b"\0\0\0\0\x01a", fields(&[("grpc-status", "5")]));
        let response = client
            .post(call, message, Some(status.clone()))
            .await
            .unwrap();
        assert_eq!(
            (&response.body[..], response.trailers),
            (&message[..], Some(status))
        );
    }
}

#[tokio::test]
async fn a_websocket_crosses_both_hops() {
    let api = Backend::raw(|mut stream, _| async move {
        let head = read_head(&mut stream, &mut Vec::new()).await.unwrap();
        // The HTTP/2 hop carries no key (RFC 8441, 5), so this is not the client's.
        let mut lines = head.lines();
        let key = lines.find_map(|line| line.strip_prefix("sec-websocket-key: "));
        let digest = Sha1::digest(format!("{}{WEBSOCKET_GUID}", key.unwrap()));
        let accepted = format!(
            "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
             sec-websocket-accept: {}\r\n\r\n",
            BASE64_STANDARD.encode(digest)
        );
        stream.write_all(accepted.as_bytes()).await.unwrap();
        let (mut reader, mut writer) = stream.split();
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    });
    let (mut mesh, api) = (Mesh::start("").await, api.await);
    mesh.register("api", &[&api]).await;
    let mut client = mesh.connect("api.skein:80").await;
    let upgrade = "GET /chat HTTP/1.1\r\nhost: api.skein\r\nconnection: upgrade\r\n\
        upgrade: websocket\r\nsec-websocket-version: 13\r\n\
        sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    client.send(upgrade).await;
    let head = client.head().await.unwrap();
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
    client.send("frame").await;
    expect(&mut client, "frame").await;

    let [caller, host] = [&mesh.caller, &mesh.host].map(|it| it.server.metrics().counters());
    let open = [caller.total, host.total, host.calls[0].traffic];
    assert_eq!(open.map(|it| it.outcomes.successes), [1; 3]);
}

#[tokio::test]
async fn a_failed_call_is_charged_to_the_node_of_the_instance() {
    let deny = |service| {
        format!(
            "---\n{{kind: Authorization, name: {service}, service: {service}, allow: [{{from: [rpc]}}]}}\n"
        )
    };
    let mut mesh = Mesh::start(&["api", "db"].map(deny).concat()).await;
    let mut dead = greeter().await;
    dead.address = fresh_address();
    for service in ["api", "db", "web"] {
        mesh.register(service, &[&dead]).await;
    }
    assert_eq!(mesh.get("http://api.skein/").await.status, 403);
    assert_eq!(mesh.get("http://web.skein/").await.status, 503);
    let _denied = tokio::net::TcpStream::connect(address_of(&mesh.caller, "db").await).await;

    let caller = || mesh.caller.server.metrics().counters().total.outcomes;
    eventually("the caller's counts", || caller().total() == 3).await;
    assert_eq!((caller().remote_denials, caller().remote_errors), (2, 1));
    eventually("the counts of each service", || {
        let calls = mesh.host.server.metrics().counters().calls;
        let outcomes = calls.iter().map(|it| (&*it.service, it.traffic.outcomes));
        let failed = outcomes.map(|(name, it)| (name, it.client_errors, it.errors > 0));
        failed.eq([("api", 1, false), ("db", 1, false), ("web", 0, true)])
    })
    .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_tcp_service_keeps_half_close_and_drains_when_it_is_removed() {
    let (mut mesh, db) = (Mesh::start("").await, greeter().await);
    mesh.register("db", &[&db]).await;
    let mut dialled = mesh.dial("db").await;
    expect(&mut dialled, "hello ").await;
    dialled.send("query").await;
    // This client sends its data without waiting for the response to CONNECT.
    let mut connected = mesh.proxy().await;
    connected.send(&(connect("db.skein:1") + "query")).await;
    expect(&mut connected, "HTTP/1.1 200 OK\r\n\r\nhello ").await;
    for mut client in [dialled, connected] {
        client.stream.shutdown().await.unwrap();
        expect(&mut client, "query bye").await;
        assert!(client.is_closed_cleanly().await);
    }

    let mut open = [mesh.dial("db").await, mesh.connect("db.skein:1").await];
    for client in &mut open {
        expect(client, "hello ").await;
    }
    let (others, _) = SERVICES.rsplit_once("---").unwrap();
    let without_db = format!("{others}---\nkind: Defaults\ndrain_timeout: 50ms");
    mesh.caller.apply(&without_db).await;
    for client in &mut open {
        assert!(client.is_closed().await);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_client_without_an_identity_reaches_nothing() {
    let (api, db) = (Backend::with_body("api").await, greeter().await);
    let mut mesh = Mesh::start("").await;
    mesh.register("api", &[&api]).await;
    mesh.register("db", &[&db]).await;

    // A connection keeps its identity while it is parked, and when the node stops watching it.
    let mut unwatched = mesh.proxy().await;
    assert_eq!(get(&mut unwatched, "http://api.skein/").await.status, 200);
    *mesh.web.revoked.lock() = watch::Sender::default();
    let parked = || {
        mesh.caller
            .metric("http_downstream_cx_parked", "_service-calls")
            == 1.0
    };
    eventually("the connection to be parked", parked).await;
    assert_eq!(get(&mut unwatched, "http://api.skein/").await.status, 200);
    assert_eq!(api.seen()[1].header("x-skein-caller"), [WEB]);

    let (mut http, mut tcp) = (mesh.dial("api").await, mesh.dial("db").await);
    assert_eq!(get(&mut http, "/").await.status, 200);
    expect(&mut tcp, "hello ").await;
    mesh.web.revoke();
    assert!(http.is_closed().await && tcp.is_closed().await);

    let call = "GET http://api.skein/ HTTP/1.1\r\nhost: api.skein\r\n\r\n".to_owned();
    for request in [
        call,
        connect("db.skein:1"),
        connect(&api.address.to_string()),
    ] {
        let mut client = mesh.proxy().await;
        client.send(&request).await;
        let response = client.response().await;
        let text = "the caller has no service identity: start it with skein run\n";
        assert_eq!((response.status, response.text()), (403, text));
        assert_eq!(response.header("connection"), ["close"]);
    }
    let db_address = address_of(&mesh.caller, "db").await;
    if let Ok(stream) = tokio::net::TcpStream::connect(db_address).await {
        assert!(Client::on(stream).is_closed().await);
    }
    let client = http2::Client::on(mesh.dial("api").await.stream).await;
    assert_eq!(client.get("/").await.status, 403);
    assert_eq!(api.seen().len(), 3);
}
