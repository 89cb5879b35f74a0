//! Sends a generated request in its protocol, and reads the head of the response.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use h2::ext::Protocol;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConfig;

use super::generate::{ROUTE_HEADER, Request};
use crate::harness::{self, TIMEOUT, connect_tcp};
use crate::http2::{self, send_all};
use crate::pki::{Authority, try_connect};

/// No route responds with this status, so it identifies the upstream.
pub(super) const UPSTREAM_STATUS: u16 = 203;

/// What the client has received.
#[derive(Debug)]
pub(super) struct Observed {
    pub(super) status: u16,
    pub(super) route: Option<usize>,
    pub(super) location: Option<String>,
    pub(super) is_forwarded: bool,
    /// The `cors` filter has responded.
    pub(super) is_preflight: bool,
    pub(super) is_denied: bool,
}

impl Observed {
    fn new<'a>(request: &Request, status: u16, header: impl Fn(&str) -> Option<&'a str>) -> Self {
        let is_tunnel = request.method == "CONNECT" || request.is_extended_connect();
        Self {
            status,
            route: header(ROUTE_HEADER).map(|it| it.parse().unwrap()),
            location: header("location").map(str::to_owned),
            is_forwarded: matches!(status, UPSTREAM_STATUS | 101)
                || (is_tunnel && status == 200 && header("content-type").is_none()),
            is_preflight: header("access-control-allow-methods").is_some(),
            is_denied: header("proxy-status").is_some_and(|it| it.contains("request_denied")),
        }
    }
}

pub(super) struct Client {
    address: SocketAddr,
    /// For HTTP/1.1, and for HTTP/2.
    tls: [Arc<ClientConfig>; 2],
}

impl Client {
    pub(super) fn new(address: SocketAddr, authority: &Authority) -> Self {
        let tls = ["http/1.1", "h2"].map(|protocol| {
            let mut config = authority.client(None);
            config.alpn_protocols = vec![protocol.into()];
            Arc::new(config)
        });
        Self { address, tls }
    }

    pub(super) async fn send(&self, request: &Request) -> Observed {
        let Some(name) = request.server_name else {
            return send_on(connect_tcp(self.address).await, request).await;
        };
        let config = self.tls[usize::from(request.is_http2)].clone();
        let stream = try_connect(config, self.address, name).await.unwrap();
        send_on(stream, request).await
    }
}

async fn send_on<S>(stream: S, request: &Request) -> Observed
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    if request.is_http2 {
        return send_http2(http2::Client::on(stream).await, request).await;
    }
    let Request { method, host, .. } = *request;
    let target = if method == "CONNECT" {
        host
    } else {
        request.path
    };
    let mut text = format!("{method} {target} HTTP/1.1\r\nhost: {host}\r\n");
    for (name, value) in request.headers {
        write!(text, "{name}: {value}\r\n").unwrap();
    }
    let mut body = request.body().to_owned();
    if request.is_chunked() {
        body = format!("{}\r\n{body}\r\n0\r\n\r\n", body.len());
    }
    let mut client = harness::Client::on(stream);
    client.send(&format!("{text}\r\n{body}")).await;
    let head = client.head().await.unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Observed::new(request, status, |name| {
        let mut lines = head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    })
}

async fn send_http2(client: http2::Client, request: &Request) -> Observed {
    let mut head = match request.method {
        "CONNECT" => http::Request::connect(request.host),
        method => http::Request::builder().method(method).uri(request.url()),
    };
    for &(name, value) in request.headers {
        head = match name {
            "connection" | "transfer-encoding" => head,
            "upgrade" => head.method("CONNECT").extension(Protocol::from(value)),
            _ => head.header(name, value),
        };
    }
    let is_tunnel = head.method_ref().unwrap() == "CONNECT";
    let body = request.body();
    let (response, stream) = client.start(head, body.is_empty() && !is_tunnel).await;
    if !body.is_empty() {
        send_all(stream, body.into(), None).await;
    }
    let response = timeout(TIMEOUT, response).await.unwrap().unwrap();
    Observed::new(request, response.status().as_u16(), |name| {
        response.headers().get(name)?.to_str().ok()
    })
}
