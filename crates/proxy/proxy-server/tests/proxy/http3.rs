//! HTTP/3 clients: requests, TLS, and changes of the config and of addresses.

mod client;
mod limits;

use std::fs::read_to_string;
use std::net::{SocketAddr, UdpSocket};

use bytes::Bytes;
use futures_util::future::join_all;
use h3::error::{Code, StreamError};
use http::HeaderMap;
use proxy_config::compiled::CertificateId;
use proxy_server::BindError;
use testkit::eventually;

use self::client::{Client, in_time, read_response};
use crate::harness::{Backend, TestProxy, ok};
use crate::http2::{read_all, request_to, send_all};
use crate::pki::{self, Authority};

const CONFIG: &str = "
{kind: Listener, name: edge, bind: 'EDGE', protocol: http, http3: true, tls: {TLS}, FIELDS}
---
kind: VirtualHost
name: all
domains: ['*']
routes:
- {match: {path_prefix: /echo}, to: echo}
- {match: {path_prefix: /local}, respond: {status: 200, body: first}}
- {to: plain}
---
{kind: Cluster, name: echo, http: h2, endpoints: ['ECHO']}
---
{kind: Cluster, name: plain, endpoints: ['PLAIN']}
";

struct Site {
    proxy: TestProxy,
    ca: Authority,
    yaml: String,
    plain: Backend,
    _echo: Backend,
}

impl Site {
    async fn start(fields: &str) -> Self {
        let (ca, echo) = (Authority::new(), echo().await);
        let plain = Backend::http(|seen| match seen.head.split(' ').nth(1) {
            Some("/broken") => {
                b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\nzz\r\n".into()
            }
            Some("/large") => ok(&"x".repeat(2 << 20)),
            _ => ok("plain"),
        })
        .await;
        let yaml = CONFIG
            .replace("FIELDS", fields)
            .replace("ECHO", &echo.address.to_string())
            .replace("PLAIN", &plain.address.to_string())
            .replace(
                "TLS",
                &format!("certificates: [{}]", ca.issue("a", &["a"]).yaml()),
            );
        Self {
            proxy: TestProxy::start(&yaml).await,
            ca,
            yaml,
            plain,
            _echo: echo,
        }
    }

    async fn change(&mut self, from: &str, to: &str) -> Result<SocketAddr, BindError> {
        self.yaml = self.yaml.replace(from, to);
        self.proxy.apply(&self.yaml).await.remove(0).result
    }

    async fn connect(&self) -> Client {
        Client::connect(self.ca.client(None), self.proxy.address("edge"))
            .await
            .unwrap()
    }

    async fn assert_refuses(&self) {
        if let Some(client) =
            Client::connect(self.ca.client(None), self.proxy.address("edge")).await
        {
            client.fetch(request_to("GET", "/local")).await.unwrap_err();
        }
    }

    async fn alt_svc(&self, address: SocketAddr) -> String {
        let mut client = pki::connect(self.ca.client(None), address, "a").await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        client.response().await.header("alt-svc").concat()
    }

    fn forwarded(&self, name: &str) -> String {
        self.plain.seen().last().unwrap().header(name).concat()
    }
}

/// An HTTP/2 upstream that returns the body and the trailers.
async fn echo() -> Backend {
    Backend::raw(|socket, _| async {
        socket.set_nodelay(true).unwrap();
        let Ok(mut connection) = h2::server::handshake(socket).await else {
            return;
        };
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            tokio::spawn(async move {
                let (body, trailers) = read_all(&mut request.into_body()).await?;
                let stream = respond.send_response(http::Response::new(()), false)?;
                send_all(stream, body.into(), trailers).await;
                Ok::<_, h2::Error>(())
            });
        }
    })
    .await
}

#[tokio::test]
async fn requests_pass_through_the_pipeline() {
    let site = Site::start("sni_domains: [a, b]").await;
    let client = site.connect().await;
    let request = request_to("GET", "/")
        .header("cookie", "a=1")
        .header("cookie", "b=2");
    let mut stream = client.start(request).await.unwrap();
    // The FIN arrives in a later packet.
    assert_eq!(client.get("/local").await.text(), "first");
    stream.finish().await.unwrap();
    assert_eq!(read_response(&mut stream).await.unwrap().text(), "plain");
    assert_eq!(site.forwarded("cookie"), "a=1; b=2");
    assert_eq!(site.forwarded("transfer-encoding"), "");
    assert_eq!(site.forwarded("x-forwarded-proto"), "https");
    assert_eq!(site.proxy.metric("http_downstream_rq_http3_total", ""), 2.0);

    let head = client.fetch(request_to("HEAD", "/local")).await.unwrap();
    assert_eq!((head.header("content-length"), head.text()), ("5", ""));
    let other_host = || request_to("POST", "/").uri("https://b/");
    assert_eq!(client.fetch(other_host()).await.unwrap().status, 421);
    let call = client.fetch(other_host().header("content-type", "application/grpc"));
    assert_ne!(call.await.unwrap().header("grpc-status"), "");
    let broken = client.fetch(request_to("GET", "/broken")).await;
    assert!(!broken.is_ok_and(|it| it.status == 200));

    // Larger than the windows, beside a response that is not read.
    let mut stalled = client.start(request_to("GET", "/large")).await.unwrap();
    stalled.finish().await.unwrap();
    let body = Bytes::from_iter((0..1_200_000).map(|at| (at % 251) as u8));
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    let mut stream = client
        .start(request_to("POST", "/echo").header("te", "trailers"))
        .await
        .unwrap();
    in_time(stream.send_data(body.clone())).await.unwrap();
    stream.send_trailers(trailers.clone()).await.unwrap();
    stream.finish().await.unwrap();
    let response = read_response(&mut stream).await.unwrap();
    assert!(response.body == body);
    assert_eq!(response.trailers, Some(trailers));
    assert_eq!(
        read_response(&mut stalled).await.unwrap().body.len(),
        2 << 20
    );

    let uploads = join_all((0..120).map(|_| client.start(request_to("POST", "/echo")))).await;
    site.proxy
        .wait_for_metric("http_downstream_rq_active", "", 120.0)
        .await;
    for upload in uploads {
        upload.unwrap().stop_stream(Code::H3_REQUEST_CANCELLED);
    }
    site.proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
}

#[tokio::test]
async fn a_connection_survives_changes_and_drains_when_http3_is_removed() {
    let mut site = Site::start("").await;
    let client = site.connect().await;
    client.get("/").await;
    // Half of these reach the other worker's socket.
    for last in 2..10 {
        let socket = UdpSocket::bind(format!("127.0.0.{last}:0")).unwrap();
        client.endpoint.rebind(socket).unwrap();
        assert_eq!(client.get("/").await.text(), "plain");
        assert_eq!(site.forwarded("x-forwarded-for"), "127.0.0.1");
    }
    site.yaml += "---\n{kind: Defaults, access_log: json}";
    let edge = site.change("body: first", "body: second").await.unwrap();
    assert_eq!(client.get("/local").await.text(), "second");
    let is_logged = || {
        site.proxy
            .log
            .lines()
            .iter()
            .any(|it| it["protocol"] == "HTTP/3")
    };
    eventually("the access log has the protocol", is_logged).await;

    let mut upload = client.start(request_to("POST", "/echo")).await.unwrap();
    site.proxy
        .wait_for_metric("http_downstream_rq_active", "", 1.0)
        .await;
    site.change("http3: true", "http3: false").await.unwrap();
    #[allow(clippy::unneeded_struct_pattern, reason = "it is non-exhaustive")]
    let is_closing = |result| matches!(result, Err(StreamError::RemoteClosing { .. }));
    in_time(async { while !is_closing(client.fetch(request_to("GET", "/local")).await) {} }).await;
    upload.send_data("late".into()).await.unwrap();
    upload.finish().await.unwrap();
    assert_eq!(read_response(&mut upload).await.unwrap().text(), "late");
    assert_eq!(Code::H3_NO_ERROR, client.close_code().await);
    eventually("the port is free", || UdpSocket::bind(edge).is_ok()).await;
}

#[tokio::test]
async fn alt_svc_follows_the_udp_socket() {
    let mut site = Site::start("").await;
    let edge = site.proxy.address("edge");
    assert_eq!(
        site.alt_svc(edge).await,
        format!("h3=\":{}\"; ma=86400", edge.port())
    );

    let udp = "---\n{kind: Listener, name: u, bind: 'EDGE', protocol: udp, to: plain}";
    let without = site.yaml.replace("http3: true,", "");
    for yaml in [&(without.clone() + udp), &site.yaml] {
        assert!(
            site.proxy
                .apply(yaml)
                .await
                .iter()
                .all(|it| it.result.is_ok())
        );
    }
    assert_eq!(site.connect().await.get("/").await.text(), "plain");

    site.proxy.apply(&without).await;
    eventually("the port is free", || UdpSocket::bind(edge).is_ok()).await;
    let taken = UdpSocket::bind(edge).unwrap();
    let outcome = site
        .change("http3:", "http3_advertised_port: 443, http3:")
        .await;
    assert_eq!(outcome, Err(BindError::Http3InUse(edge)));
    assert_eq!(site.alt_svc(edge).await, "");
    drop(taken);
    site.proxy.apply(&site.yaml).await;
    assert_eq!(site.alt_svc(edge).await, "h3=\":443\"; ma=86400");
}

#[tokio::test]
async fn handshakes_follow_the_tls_settings() {
    let mut site = Site::start("").await;
    let (edge, tls) = (site.proxy.address("edge"), site.ca.client(None));
    let anonymous = Client::connect(tls.clone(), edge).await.unwrap();
    anonymous.get("/").await;
    let resumed = Client::connect(tls, edge).await.unwrap();
    resumed.get("/").await;
    assert_eq!(
        site.proxy.metric("listener_ssl_session_reused_total", ""),
        1.0
    );

    let strict = format!(
        "tls: {{client_certificate: {{trusted_ca: {}, x_forwarded_client_cert: set}}, ",
        site.ca.ca().display()
    );
    site.change("tls: {", &strict).await.unwrap();
    site.assert_refuses().await;
    let own = site.ca.issue("client", &["partner.example"]);
    let client = Client::connect(site.ca.client(Some(&own)), edge)
        .await
        .unwrap();
    client.get("/").await;
    assert!(
        site.forwarded("x-forwarded-client-cert")
            .contains("DNS=partner.example")
    );
    assert_eq!(Code::H3_NO_ERROR, anonymous.close_code().await);
    assert!(site.proxy.metrics().contains("no_certificate\"} 1"));

    let managed =
        "{kind: Listener, name: edge, bind: 'EDGE', protocol: http, tls: internal, http3: true}
---
{kind: VirtualHost, name: all, domains: [a], routes: [{respond: {status: 204}}]}";
    site.proxy.apply(managed).await;
    site.assert_refuses().await;
    let pair = site.ca.issue("managed", &["a"]);
    let [chain, key] = [pair.certificate, pair.key].map(|file| read_to_string(file).unwrap());
    let id = CertificateId {
        issuer: "internal".into(),
        host: "a".into(),
    };
    site.proxy
        .server
        .managed_certificates()
        .insert(id, &chain, &key)
        .unwrap();
    assert_eq!(site.connect().await.get("/").await.status, 204);
    assert_eq!(client.get("/").await.status, 204);
}
