//! Sending the PROXY protocol header to upstreams.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::EndpointKey;
use parking_lot::Mutex;
use proxy_server::health_check::HealthChecker;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::harness::{Backend, Client, TIMEOUT, TestProxy, compiled, config, ok};
use crate::http2;
use crate::pki::Authority;

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

/// The PROXY headers of all connections so far, in version 1 notation.
#[derive(Clone, Default)]
struct Headers(Arc<Mutex<Vec<String>>>);

impl Headers {
    fn all(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    /// Reads exactly one header.
    async fn read(&self, stream: &mut TcpStream) -> Option<()> {
        let mut bytes = vec![stream.read_u8().await.ok()?];
        let text = if bytes == b"P" {
            while !bytes.ends_with(b"\r\n") {
                bytes.push(stream.read_u8().await.ok()?);
            }
            String::from_utf8(bytes).unwrap().trim_end().to_owned()
        } else {
            let mut rest = [0; 15];
            stream.read_exact(&mut rest).await.ok()?;
            assert_eq!(&rest[..11], b"\n\r\n\0\r\nQUIT\n");
            let mut addresses = vec![0; usize::from(rest[14])];
            stream.read_exact(&mut addresses).await.ok()?;
            match (rest[11], rest[12], &addresses[..]) {
                (0x20, 0, []) => "LOCAL".to_owned(),
                (0x21, 0x11, [a, b, c, d, e, f, g, h, p, q, r, s]) => {
                    let ports = [[*p, *q], [*r, *s]].map(u16::from_be_bytes);
                    let [from, to] = ports;
                    format!("PROXY TCP4 {a}.{b}.{c}.{d} {e}.{f}.{g}.{h} {from} {to}")
                }
                other => panic!("{other:?}"),
            }
        };
        self.0.lock().push(text);
        Some(())
    }

    /// An upstream that records each connection's header, if it has one, and responds with "hi".
    async fn active(&self) -> Backend {
        let headers = self.clone();
        let open = move |mut stream: TcpStream| {
            let headers = headers.clone();
            async move {
                let mut first = [0];
                stream.peek(&mut first).await.ok()?;
                if &first != b"G" {
                    headers.read(&mut stream).await?;
                }
                Some(stream)
            }
        };
        Backend::http_over(open, |_| ok("hi")).await
    }
}

/// The expected version 1 header for this connection.
fn line(client: &TcpStream, local: SocketAddr) -> String {
    let own = client.local_addr().unwrap();
    let (from, to) = (own.port(), local.port());
    format!("PROXY TCP4 {} {} {from} {to}", own.ip(), local.ip())
}

#[tokio::test]
async fn an_upstream_connection_carries_one_clients_address_and_serves_only_that_client() {
    for version in ["v1", "v2"] {
        let headers = Headers::default();
        let backend = headers.active().await;
        let cluster = format!("proxy_protocol: {version}");
        let proxy = TestProxy::start(&config("", &cluster, &[backend.address])).await;
        let edge = proxy.address("edge");
        let mut clients = [proxy.connect().await, proxy.connect().await];
        for _ in 0..3 {
            for client in &mut clients {
                client.send(GET).await;
                assert_eq!(client.response().await.text(), "hi");
            }
        }
        let expected: Vec<_> = clients.iter().map(|one| line(&one.stream, edge)).collect();
        assert_eq!(headers.all(), expected);
        let used: Vec<_> = backend.seen().iter().map(|seen| seen.connection).collect();
        assert_eq!(used, [0, 1, 0, 1, 0, 1]);
        // An HTTP/2 client also gets its own upstream connection.
        let stream = TcpStream::connect(edge).await.unwrap();
        let header_line = line(&stream, edge);
        let client = http2::Client::on(stream).await;
        assert_eq!(client.get("/").await.text(), "hi");
        assert_eq!(client.get("/").await.text(), "hi");
        assert_eq!(headers.all()[2..], [header_line]);
    }
}

#[tokio::test]
async fn forwards_the_address_from_a_downstream_proxy_header() {
    let headers = Headers::default();
    let backend = headers.active().await;
    // On a wildcard listener, the header has the address that the client connected to.
    let port = TcpListener::bind("0.0.0.0:0").await.unwrap();
    let everywhere = port.local_addr().unwrap();
    drop(port);
    let text = config("", "proxy_protocol: v1", &[backend.address])
        .replace("protocol: http", "protocol: http\nproxy_protocol: optional")
        .replace("EDGE", &everywhere.to_string());
    let proxy = TestProxy::start(&text).await;
    assert_eq!(proxy.address("edge"), everywhere);
    let local = SocketAddr::from(([127, 0, 0, 1], everywhere.port()));
    let mut client = Client::connect(local).await;
    client
        .send(&format!("PROXY TCP4 192.0.2.7 192.0.2.8 4711 80\r\n{GET}"))
        .await;
    assert_eq!(client.response().await.text(), "hi");
    let mut client = Client::connect(local).await;
    client
        .send("PROXY TCP6 2001:db8::7 2001:db8::8 4711 80\r\n")
        .await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "hi");
    let port = local.port();
    assert_eq!(
        headers.all(),
        [
            format!("PROXY TCP4 192.0.2.7 127.0.0.1 4711 {port}"),
            format!("PROXY TCP6 2001:db8::7 ::ffff:127.0.0.1 4711 {port}"),
        ]
    );
}

#[tokio::test]
async fn the_header_is_sent_immediately_and_before_tls() {
    let ca = Authority::new();
    let own = ca.issue("own", &["db.example"]);
    let acceptor = ca.server_with_alpn(&own, &[]);
    let headers = Headers::default();
    let received = headers.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let (recorded, acceptor) = (received.clone(), acceptor.clone());
        async move {
            if recorded.read(&mut stream).await.is_some() {
                let mut stream = acceptor.accept(stream).await.unwrap();
                stream.write_all(b"welcome").await.unwrap();
                let _ = stream.read(&mut [0]).await;
            }
        }
    })
    .await;
    let proxy = TestProxy::start(&format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: db\n\
         ---\nkind: Cluster\nname: db\nendpoints: [\"{}\"]\nproxy_protocol: v2\n\
         tls: {{ trusted_ca: {}, sni: db.example }}\n",
        backend.address,
        ca.ca().display()
    ))
    .await;
    let mut stream = TcpStream::connect(proxy.address("edge")).await.unwrap();
    let mut greeting = [0; 7];
    let read = timeout(TIMEOUT, stream.read_exact(&mut greeting)).await;
    read.expect("a greeting in time").unwrap();
    assert_eq!(&greeting, b"welcome");
    assert_eq!(headers.all(), [line(&stream, proxy.address("edge"))]);
}

#[tokio::test]
async fn changing_proxy_protocol_discards_pooled_connections() {
    let headers = Headers::default();
    let backend = headers.active().await;
    let with_header = config("", "proxy_protocol: v1", &[backend.address]);
    let mut proxy = TestProxy::start(&with_header).await;
    let mut client = proxy.connect().await;
    for text in [
        &with_header,
        &with_header,
        &config("", "", &[backend.address]),
        &with_header,
    ] {
        proxy.apply(text).await;
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
    }
    // A pooled connection was opened under the other setting, so it is not reused.
    let used: Vec<_> = backend.seen().iter().map(|seen| seen.connection).collect();
    assert_eq!(used, [0, 0, 1, 2]);
    assert_eq!(headers.all().len(), 2);
}

#[tokio::test]
async fn health_checks_send_their_own_header() {
    for version in ["v1", "v2"] {
        let headers = Headers::default();
        let backend = headers.active().await;
        let cluster = format!("proxy_protocol: {version}\nprobe: {{ http: /, every: 50ms }}");
        let config = compiled(&config("", &cluster, &[backend.address]));
        let cluster = config.clusters.values().next().unwrap();
        let key = EndpointKey {
            cluster: cluster.key.clone(),
            address: backend.address,
        };
        let mut checker = HealthChecker::new();
        checker.assign([(key, cluster.probe.clone().unwrap())].into());
        eventually("a probe", || !backend.seen().is_empty()).await;
        let header = &headers.all()[0];
        if version == "v2" {
            assert_eq!(header, "LOCAL");
            continue;
        }
        // Version 1 names the two ends of the probe's own connection.
        let words: Vec<_> = header.split(' ').collect();
        let ["PROXY", "TCP4", source, ip, source_port, port] = words[..] else {
            panic!("{header}");
        };
        assert_eq!(format!("{ip}:{port}"), backend.address.to_string());
        let source: SocketAddr = format!("{source}:{source_port}").parse().unwrap();
        assert!(source.ip().is_loopback() && source != backend.address);
    }
}
