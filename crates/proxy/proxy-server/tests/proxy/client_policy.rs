//! Listeners that become stricter: connected clients that no longer qualify are drained gracefully.

use std::sync::Arc;

use h2::Reason;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::rustls::ClientConfig;

use crate::harness::{Backend, Client, TIMEOUT, TestProxy, config};
use crate::http2::{self, RST_STREAM, Raw, read_response, request_to};
use crate::pki::{Authority, Pair, connect, try_connect};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

/// An HTTP listener with these settings, which responds to every request with `text`.
fn listener(settings: &str, text: &str) -> String {
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n{settings}---\n\
         kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n- respond: {{ status: 200, body: {text} }}\n"
    )
}

/// TLS settings with this certificate, and optionally with client certificate settings.
fn tls(own: &Pair, clients: Option<&str>) -> String {
    let clients = clients.map(|terms| format!(", client_certificate: {{ {terms} }}"));
    let clients = clients.unwrap_or_default();
    format!("tls: {{ certificates: [{}]{clients} }}\n", own.yaml())
}

fn trusting(ca: &Authority) -> String {
    format!("trusted_ca: {}", ca.ca().display())
}

/// An HTTP/1 and an HTTP/2 connection, each of which has served a request.
struct KeptConnections {
    http1: Client<Box<dyn Socket>>,
    http2: http2::Client,
}

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

impl KeptConnections {
    async fn new(proxy: &TestProxy, tls: Option<ClientConfig>) -> Self {
        let edge = proxy.address("edge");
        let tls = tls.map(Arc::new);
        let open = async || {
            let stream: Box<dyn Socket> = match &tls {
                Some(tls) => Box::new(try_connect(tls.clone(), edge, "a.example").await.unwrap()),
                None => Box::new(TcpStream::connect(edge).await.unwrap()),
            };
            stream
        };
        let mut kept = Self {
            http1: Client::on(open().await),
            http2: http2::Client::on(open().await).await,
        };
        kept.expect_responses("old").await;
        kept
    }

    /// Asserts that both connections stay open and get this body.
    async fn expect_responses(&mut self, text: &str) {
        self.http1.send(GET).await;
        let response = self.http1.response().await;
        assert_eq!(response.text(), text);
        assert!(response.header("connection").is_empty());
        assert_eq!(self.http2.get("/").await.text(), text);
    }

    /// Asserts that both connections close gracefully without seeing the new config.
    async fn expect_drained(mut self) {
        let _ = self.http1.stream.write_all(GET.as_bytes()).await;
        let _ = self.http1.stream.flush().await;
        if let Some(last) = self.http1.try_response().await {
            assert_eq!(last.text(), "old");
            assert_eq!(last.header("connection"), ["close"]);
            assert!(self.http1.is_closed().await);
        }
        while let Ok(mut send) = self.http2.send.clone().ready().await {
            let request = request_to("GET", "/").body(()).unwrap();
            let Ok((response, _)) = send.send_request(request, true) else {
                break;
            };
            match read_response(response).await {
                Ok(reply) => assert_eq!(reply.text(), "old"),
                Err(error) => assert!(error.is_go_away() || error.is_io(), "{error}"),
            }
        }
        // The connection is closed. The client's last frame may or may not have hit a closed
        // socket.
        let _ = self.http2.end().await;
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn drains_clients_that_do_not_meet_the_new_requirements() {
    let (ca, next) = (Authority::new(), Authority::new());
    let own = ca.issue("own", &["a.example"]);
    let known = ca.issue("known", &["client.example"]);
    let other_name = format!("{}, subject_alt_names: [other.example]", trusting(&ca));
    let newest = format!(
        "tls: {{ minimum_version: TLSv1_3, certificates: [{}] }}\n",
        own.yaml()
    );
    let proxy_protocol = "proxy_protocol: { mode: required, trusted_sources: [192.0.2.1] }\n";
    let (secure, certified) = (Some(ca.client(None)), Some(ca.client(Some(&known))));
    let cases = [
        (String::new(), &None, tls(&own, None)),
        (String::new(), &None, proxy_protocol.into()),
        // A client admitted with a PROXY header could otherwise keep its claimed address.
        (
            proxy_protocol.replace("required", "optional"),
            &None,
            String::new(),
        ),
        (tls(&own, None), &secure, tls(&own, Some(&trusting(&ca)))),
        (tls(&own, None), &secure, newest),
        (
            tls(&own, Some(&trusting(&ca))),
            &certified,
            tls(&own, Some(&trusting(&next))),
        ),
        (
            tls(&own, Some(&trusting(&ca))),
            &certified,
            tls(&own, Some(&other_name)),
        ),
        (
            tls(&own, None).replace("tls: {", "tls: { mode: optional,"),
            &None,
            tls(&own, None),
        ),
    ];
    for (before, client, now) in cases {
        // Once with the same listener, and once with another that takes over its address.
        for name in ["edge", "stricter"] {
            let mut proxy = TestProxy::start(&listener(&before, "old")).await;
            let kept = KeptConnections::new(&proxy, client.clone()).await;
            let now = listener(&now, "new").replace("name: edge", &format!("name: {name}"));
            proxy.apply(&now).await;
            kept.expect_drained().await;
        }
    }
}

#[tokio::test]
async fn keeps_clients_that_would_still_be_admitted() {
    let (ca, next) = (Authority::new(), Authority::new());
    let (own, other) = (
        ca.issue("own", &["a.example"]),
        ca.issue("other", &["a.example"]),
    );
    let known = ca.issue("known", &["client.example"]);
    let both = ca.path().join("both.pem");
    let bundle = [next.ca(), ca.ca()].map(|file| std::fs::read_to_string(file).unwrap());
    std::fs::write(&both, bundle.concat()).unwrap();
    let more = format!("trusted_ca: {}", both.display());

    let mut proxy = TestProxy::start(&listener(&tls(&own, Some(&trusting(&ca))), "old")).await;
    let mut kept = KeptConnections::new(&proxy, Some(ca.client(Some(&known)))).await;
    for (settings, text) in [
        (tls(&other, Some(&trusting(&ca))), "new"),
        (tls(&own, Some(&more)), "old"),
        (tls(&own, Some(&format!("{more}, mode: optional"))), "new"),
        (tls(&own, None), "old"),
        (String::new(), "new"),
    ] {
        proxy.apply(&listener(&settings, text)).await;
        kept.expect_responses(text).await;
    }
}

#[tokio::test]
async fn removing_a_ca_from_its_file_drains_its_clients() {
    let (ca, next) = (Authority::new(), Authority::new());
    let own = ca.issue("own", &["a.example"]);
    let [known, newer] = [&ca, &next].map(|ca| ca.issue("client", &["client.example"]));
    let trusted = ca.path().join("clients.pem");
    std::fs::copy(ca.ca(), &trusted).unwrap();
    let terms = format!("trusted_ca: {}", trusted.display());
    let proxy = TestProxy::start(&listener(&tls(&own, Some(&terms)), "old")).await;
    let edge = proxy.address("edge");
    let mut client = connect(ca.client(Some(&known)), edge, "a.example").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "old");
    std::fs::copy(next.ca(), &trusted).unwrap();
    // The connection is idle, so no request has to be rejected.
    assert!(client.is_closed_cleanly().await);
    let mut client = connect(ca.client(Some(&newer)), edge, "a.example").await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "old");
}

#[tokio::test]
async fn a_client_that_ignores_goaway_is_refused_new_streams() {
    let (ca, backend) = (Authority::new(), Backend::with_body("").await);
    let own = ca.issue("own", &["a.example"]);
    let yaml = config("", "", &[backend.address]);
    let mut proxy = TestProxy::start(&yaml).await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let head = [
        (":method", "HEAD"),
        (":scheme", "http"),
        (":authority", "a"),
        (":path", "/"),
    ];
    raw.get(1, &head).await;
    raw.next().await.unwrap();
    let secure = format!("protocol: http\n{}", tls(&own, None));
    proxy
        .apply(&yaml.replace("protocol: http\n", &secure))
        .await;
    // The client never acknowledges the PING that confirms the GOAWAY.
    let deadline = Instant::now() + TIMEOUT;
    for stream in (3..).step_by(2) {
        assert!(
            Instant::now() < deadline,
            "the client is still being served"
        );
        raw.get(stream, &head).await;
        let response = loop {
            // The connection may already be closed if this test was delayed.
            let Some(frame) = raw.next().await else {
                return;
            };
            if frame.stream == stream {
                break frame;
            }
        };
        if response.kind == RST_STREAM {
            assert_eq!(response.code(), Reason::REFUSED_STREAM);
            break;
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_tcp_connection_gets_the_drain_timeout() {
    let (ca, backend) = (Authority::new(), Backend::with_body("old").await);
    let own = ca.issue("own", &["a.example"]);
    let yaml = |settings: &str| {
        format!(
            "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: web\n{settings}---\n\
             kind: Cluster\nname: web\nendpoints: [\"{}\"]\n---\nkind: Defaults\ndrain_timeout: 50ms\n",
            backend.address
        )
    };
    let mut proxy = TestProxy::start(&yaml("")).await;
    let mut client = proxy.connect().await;
    client.send(GET).await;
    assert_eq!(client.response().await.text(), "old");
    proxy.apply(&yaml(&tls(&own, None))).await;
    assert!(client.is_closed().await);
    // Both workers keep accepting on their sockets.
    for _ in 0..16 {
        let mut client = connect(ca.client(None), proxy.address("edge"), "a.example").await;
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "old");
    }
}

/// The config that starts the drain may also remove its clusters.
#[tokio::test]
async fn a_drain_uses_the_previous_routes_and_clusters() {
    let (ca, old, new) = (
        Authority::new(),
        Backend::with_body("old").await,
        Backend::with_body("new").await,
    );
    let own = ca.issue("own", &["a.example"]);
    let before = config("", "", &[old.address]);
    let same_name = config("", "", &[new.address]);
    let after = same_name
        .replace("name: web", "name: next")
        .replace("to: web", "to: next");
    let secure = format!("protocol: http\n{}", tls(&own, None));
    let stricter = [&same_name, &after].map(|yaml| yaml.replace("protocol: http\n", &secure));
    let (_, removed) = after.split_once("---\n").unwrap();
    for next in [&stricter[0], &stricter[1], removed] {
        let mut proxy = TestProxy::start(&before).await;
        let mut client = proxy.connect().await;
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "old");
        let (first, rest) = GET.split_at(9);
        client.send(first).await;
        proxy.apply(next).await;
        client.send(rest).await;
        let response = client.response().await;
        assert_eq!(response.text(), "old");
        assert_eq!(response.header("connection"), ["close"]);
    }
}

#[tokio::test]
async fn a_drain_uses_the_previous_endpoints_of_an_unused_cluster() {
    let ca = Authority::new();
    let old = Backend::with_body("old").await;
    let new = Backend::with_body("new").await;
    let own = ca.issue("own", &["a.example"]);
    let secure = format!("protocol: http\n{}", tls(&own, None));
    let route = "match: { path: /web }\n  - respond: { status: 200 }";
    let yaml = |backend: &Backend| config(route, "", &[backend.address]);
    // The endpoints change with the listener, or in a later config.
    for steps in [[&new, &new], [&old, &new]] {
        let mut proxy = TestProxy::start(&yaml(&old)).await;
        let mut client = proxy.connect().await;
        client.send(&format!("{GET}GET /web HTTP/1.1\r\n")).await;
        assert_eq!(client.response().await.status, 200);
        for backend in steps {
            let stricter = yaml(backend).replace("protocol: http\n", &secure);
            proxy.apply(&stricter).await;
        }
        client.send("host: a\r\n\r\n").await;
        assert_eq!(client.response().await.text(), "old");
    }
}
