//! Every combination of downstream and upstream protocol: HTTP/1.1 and HTTP/2, plaintext and TLS.

use tokio::io::{AsyncRead, AsyncWrite};

use crate::harness::{Backend, Client, TestProxy, config, ok};
use crate::http2;
use crate::pki::{Authority, try_connect};

/// An echo upstream for each protocol, with its cluster's settings.
async fn upstreams(ca: &Authority) -> [(Backend, String); 4] {
    let own = ca.issue("upstream", &["api.example"]);
    let echoes = |seen: &crate::harness::SeenRequest| ok(std::str::from_utf8(&seen.body).unwrap());
    let old = ca.server_with_alpn(&own, &["http/1.1"]);
    let open = move |stream| {
        let accept = old.accept(stream);
        async move { accept.await.ok() }
    };
    let new = ca.server_with_alpn(&own, &["h2"]);
    let over_tls = Backend::raw(move |stream, number| {
        let accept = new.accept(stream);
        async move {
            let stream = accept.await.unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok(call)) = connection.accept().await {
                tokio::spawn(http2::echo(call, number));
            }
        }
    });
    let tls = format!(
        "tls: {{ trusted_ca: {}, sni: api.example }}",
        ca.ca().display()
    );
    [
        (Backend::http(echoes).await, String::new()),
        (Backend::http_over(open, echoes).await, tls.clone()),
        (
            http2::upstream(h2::server::Builder::new(), http2::echo).await,
            "http: h2".to_owned(),
        ),
        (over_tls.await, format!("http: h2\n{tls}")),
    ]
}

async fn post_over_http1(stream: impl AsyncRead + AsyncWrite + Unpin) -> String {
    let mut client = Client::on(stream);
    client
        .send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbody")
        .await;
    client.response().await.text().to_owned()
}

async fn post_over_http2(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> String {
    let client = http2::Client::on(stream).await;
    let response = client
        .post(http2::request_to("POST", "/"), b"body", None)
        .await;
    response.unwrap().text().to_owned()
}

#[tokio::test]
async fn every_client_reaches_every_upstream_through_one_listener() {
    let ca = Authority::new();
    let own = ca.issue("own", &["a.example"]);
    let optional = format!(
        "protocol: http\ntls: {{ mode: optional, certificates: [{}] }}",
        own.yaml()
    );
    for (upstream, cluster) in upstreams(&ca).await {
        let config = config("", &cluster, &[upstream.address]);
        let proxy = TestProxy::start(&config.replace("protocol: http", &optional)).await;
        let edge = proxy.address("edge");
        let plain = || async { tokio::net::TcpStream::connect(edge).await.unwrap() };
        let secure = |alpn: &'static [u8]| {
            let mut config = ca.client(None);
            config.alpn_protocols = vec![alpn.to_vec()];
            async move { try_connect(config, edge, "a.example").await.unwrap() }
        };
        let responses = [
            post_over_http1(plain().await).await,
            post_over_http1(secure(b"http/1.1").await).await,
            post_over_http2(plain().await).await,
            post_over_http2(secure(b"h2").await).await,
        ];
        assert_eq!(responses, ["body"; 4], "{cluster}");
    }
}
