//! Tests of the client against local servers.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use model::CaSource;
use proxy_client::{
    Client, ClientOptions, Error, HttpsProxy, Limits, NoProxy, Response, USER_AGENT,
};
use tempfile::NamedTempFile;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(60),
    body_bytes_max: 1 << 20,
};

struct Server {
    port: u16,
    connections: Arc<AtomicUsize>,
}

impl Server {
    /// `handle` gets each connection and its number, from 0.
    async fn start<F>(handle: impl Fn(TcpStream, usize) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let connections = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&connections);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(handle(socket, count.fetch_add(1, Ordering::SeqCst)));
            }
        });
        Self { port, connections }
    }

    async fn plain() -> Self {
        Self::start(|socket, _| serve(socket)).await
    }

    /// Returns the file with its self-signed certificate too.
    async fn tls(name: &str, alpn: &[&str]) -> (Self, NamedTempFile) {
        let issued = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let ca = NamedTempFile::new().unwrap();
        std::fs::write(&ca, issued.cert.pem()).unwrap();
        let key = issued.signing_key.serialize_der().try_into().unwrap();
        let mut config = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![issued.cert.der().clone()], key)
            .unwrap();
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().into()).collect();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let server = Self::start(move |socket, _| {
            let handshake = acceptor.accept(socket);
            async {
                if let Ok(stream) = handshake.await {
                    serve(stream).await;
                }
            }
        });
        (server.await, ca)
    }

    fn url(&self, scheme: &str, path: &str) -> String {
        format!("{scheme}://127.0.0.1:{}{path}", self.port)
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
    let builder = auto::Builder::new(TokioExecutor::new());
    let serving = builder.serve_connection(TokioIo::new(stream), service_fn(echo));
    let _ = serving.await;
}

/// Echoes the body, and describes the request in the header `seen`.
async fn echo(
    request: Request<Incoming>,
) -> hyper::Result<http::Response<BoxBody<Bytes, Infallible>>> {
    let (head, body) = request.into_parts();
    let host = head.headers.get("host").map(|host| host.to_str().unwrap());
    let seen = format!("{:?} {} {}", head.version, head.uri, host.unwrap_or("-"));
    let response = http::Response::builder().header("seen", seen);
    let response = response.header("agent", &head.headers["user-agent"]);
    let body = Full::new(body.collect().await?.to_bytes());
    let response = match head.uri.path() {
        "/hang" => pending().await,
        "/moved" => response
            .status(302)
            .header("location", "/")
            .body(body.boxed()),
        "/trailers" => {
            let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 7.into())]);
            response.body(body.with_trailers(ready(Some(Ok(trailers)))).boxed())
        }
        _ => response.body(body.boxed()),
    };
    Ok(response.unwrap())
}

fn client(http2: bool, ca: Option<&NamedTempFile>) -> Client {
    let ca = ca.map(|file| CaSource::File(file.path().to_str().unwrap().into()));
    Client::new(ClientOptions { ca, http2 }).unwrap()
}

fn request(url: &str, body: impl Into<Bytes>) -> Request<Bytes> {
    Request::post(url).body(body.into()).unwrap()
}

async fn post(client: &Client, url: &str) -> Result<Response, Error> {
    client.send(request(url, "hello"), LIMITS).await
}

#[tokio::test]
async fn sends_a_user_agent_unless_the_request_has_one() {
    let url = Server::plain().await.url("http", "/");
    for client in [client(false, None), client(true, None)] {
        assert_eq!(
            post(&client, &url).await.unwrap().headers["agent"],
            USER_AGENT
        );
        let own = Request::get(&url).header("user-agent", "own");
        let response = client.send(own.body(Bytes::new()).unwrap(), LIMITS).await;
        assert_eq!(response.unwrap().headers["agent"], "own");
    }
}

/// The proxy is that of the whole process, but the other tests call loopback, which is exempt.
#[tokio::test]
async fn tunnels_through_the_proxy_and_verifies_the_server() {
    let (server, ca) = Server::tls("a.invalid", &["h2", "http/1.1"]).await;
    let proxy = Server::start(move |mut socket, _| async move {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(socket.read_u8().await.unwrap().into());
        }
        assert!(head.starts_with("CONNECT ") && head.contains(".invalid:443 HTTP/1.1\r\n"));
        assert!(head.contains("Proxy-Authorization: Basic YTpi\r\n"));
        socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let mut upstream = TcpStream::connect(("127.0.0.1", server.port))
            .await
            .unwrap();
        let _ = tokio::io::copy_bidirectional(&mut socket, &mut upstream).await;
    });
    let proxy = proxy.await;
    let settings = HttpsProxy::new(&format!("a:b@127.0.0.1:{}", proxy.port), NoProxy::default());
    settings.unwrap().install();
    for client in [client(false, Some(&ca)), client(true, Some(&ca))] {
        assert_eq!(
            post(&client, "https://a.invalid/").await.unwrap().body,
            "hello"
        );
        let error = post(&client, "https://b.invalid/").await.unwrap_err();
        assert!(error.to_string().contains("certificate"), "{error}");
    }
    assert_eq!(proxy.connections(), 4);
}

#[tokio::test]
async fn http1_reuses_its_connection_and_follows_no_redirect() {
    let (server, client) = (Server::plain().await, client(false, None));
    let response = post(&client, &server.url("http", "?a=1")).await.unwrap();
    let expected = format!("HTTP/1.1 /?a=1 127.0.0.1:{}", server.port);
    assert_eq!(response.headers["seen"], expected);
    assert_eq!(response.body, "hello");

    let moved = server.url("http", "/moved");
    assert_eq!(
        post(&client, &moved).await.unwrap().status,
        StatusCode::FOUND
    );
    assert_eq!(server.connections(), 1);
    post(&client.with_own_connections(), &moved).await.unwrap();
    assert_eq!(server.connections(), 2);
}

#[tokio::test]
async fn concurrent_http2_calls_share_a_connection_and_get_trailers() {
    let (server, client) = (Server::plain().await, client(true, None));
    let mut calls = JoinSet::new();
    for _ in 0..10 {
        let (client, url) = (client.clone(), server.url("http", "/trailers"));
        calls.spawn(async move { post(&client, &url).await.unwrap() });
    }
    for response in calls.join_all().await {
        assert_eq!(response.body, "hello");
        assert_eq!(response.trailers["grpc-status"], "7");
    }
    assert_eq!(server.connections(), 1);
}

#[tokio::test]
async fn a_host_header_replaces_the_host_of_the_url() {
    let server = Server::plain().await;
    for (http2, expected) in [
        (false, "HTTP/1.1 /a shop.test"),
        (true, "HTTP/2.0 http://shop.test/a -"),
    ] {
        let mut request = request(&server.url("http", "/a"), "");
        let host = "shop.test".parse().unwrap();
        request.headers_mut().insert("host", host);
        let response = client(http2, None).send(request, LIMITS).await.unwrap();
        assert_eq!(response.headers["seen"], expected);
    }
}

#[tokio::test]
async fn limits_end_a_call_and_leave_the_client_usable() {
    let server = Server::plain().await;
    for client in [client(false, None), client(true, None)] {
        let timeout = Duration::from_millis(20);
        let hanging = request(&server.url("http", "/hang"), "");
        let result = client.send(hanging, Limits { timeout, ..LIMITS }).await;
        assert_eq!(result.unwrap_err(), Error::Timeout);

        let (url, mut limits) = (server.url("http", "/"), LIMITS);
        limits.body_bytes_max = 4;
        let result = client.send(request(&url, "12345"), limits).await;
        assert_eq!(result.unwrap_err(), Error::BodyTooLarge);
        let result = client.send(request(&url, "1234"), limits).await;
        assert_eq!(result.unwrap().body, "1234");
    }
}

#[tokio::test]
async fn a_reused_connection_that_closes_does_not_fail_the_call() {
    for http2 in [false, true] {
        // The first connection closes when a request for `/second` arrives.
        let server = Server::start(|socket, number| async move {
            let (close, mut closed) = tokio::sync::mpsc::channel(1);
            let service = service_fn(move |request: Request<Incoming>| {
                let closes = number == 0 && request.uri().path() == "/second";
                let close = close.clone();
                async move {
                    if closes {
                        close.send(()).await.unwrap();
                        pending::<()>().await;
                    }
                    echo(request).await
                }
            });
            let builder = auto::Builder::new(TokioExecutor::new());
            tokio::select! {
                _ = builder.serve_connection(TokioIo::new(socket), service) => {}
                _ = closed.recv() => {}
            }
        });
        let (server, client) = (server.await, client(http2, None));
        for path in ["/first", "/second", "/third"] {
            let response = post(&client, &server.url("http", path)).await;
            assert_eq!(response.unwrap().body, "hello");
        }
        assert_eq!(server.connections(), 2);
    }
}

#[tokio::test]
async fn a_bad_response_on_a_new_connection_is_an_error_and_is_not_retried() {
    for (response, expected) in [
        ("", "the request failed"),
        ("SSH-2.0\r\n\r\n", "the response is invalid"),
        (
            "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nshort",
            "incomplete",
        ),
    ] {
        let server = Server::start(move |mut socket, _| async move {
            socket.read_u8().await.unwrap();
            socket.write_all(response.as_bytes()).await.unwrap();
            socket.shutdown().await.unwrap();
            let _ = socket.read_to_end(&mut Vec::new()).await;
        });
        let server = server.await;
        let result = post(&client(false, None), &server.url("http", "/")).await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(server.connections(), 1);
    }
}

#[tokio::test]
async fn tls_carries_large_bodies_in_both_versions() {
    let (server, ca) = Server::tls("localhost", &["h2", "http/1.1"]).await;
    let url = format!("https://localhost:{}/", server.port);
    let body: Bytes = (0..300_000_u32).map(|index| (index % 251) as u8).collect();
    for (http2, version) in [(false, "HTTP/1.1"), (true, "HTTP/2.0")] {
        let client = client(http2, Some(&ca));
        let response = client.send(request(&url, body.clone()), LIMITS).await;
        let response = response.unwrap();
        assert!(
            response.headers["seen"]
                .to_str()
                .unwrap()
                .starts_with(version)
        );
        assert!(response.body == body);
    }
}

#[tokio::test]
async fn tls_verifies_the_issuer_the_name_and_the_protocol() {
    let (server, ca) = Server::tls("127.0.0.1", &[]).await;
    let (misnamed, other_ca) = Server::tls("other.test", &[]).await;
    let url = server.url("https", "/");
    post(&client(false, Some(&ca)), &url).await.unwrap();
    for (client, url, expected) in [
        (client(false, Some(&other_ca)), &url, "certificate"),
        (
            client(false, Some(&other_ca)),
            &misnamed.url("https", "/"),
            "name",
        ),
        (client(true, Some(&ca)), &url, "does not offer HTTP/2"),
    ] {
        let error = post(&client, url).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert!(post(&client(false, None), &url).await.is_err());
}

#[tokio::test]
async fn rejects_an_unreadable_ca_and_a_relative_uri() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("missing.pem");
    let ca = Some(CaSource::File(path.to_str().unwrap().into()));
    let error = Client::new(ClientOptions { ca, http2: false }).unwrap_err();
    assert!(error.to_string().contains("missing.pem"), "{error}");

    let error = post(&client(false, None), "/keys").await.unwrap_err();
    assert!(error.to_string().contains("http or https URL"), "{error}");
}

#[tokio::test]
async fn a_silent_connection_costs_one_call() {
    for http2 in [false, true] {
        let (silence, is_silent) = tokio::sync::watch::channel(false);
        let server = Server::start(move |mut socket, number| {
            let mut is_silent = is_silent.clone();
            async move {
                let (mut near, far) = tokio::io::duplex(1 << 16);
                tokio::spawn(serve(far));
                tokio::select! {
                    biased;
                    true = async { is_silent.wait_for(|it| *it).await.is_ok() }, if number == 0 => {
                        pending().await
                    }
                    _ = tokio::io::copy_bidirectional(&mut socket, &mut near) => {}
                }
            }
        });
        let (server, client) = (server.await, client(http2, None));
        let url = server.url("http", "/");
        post(&client, &url).await.unwrap();
        silence.send_replace(true);
        let timeout = Duration::from_millis(20);
        let result = client.send(request(&url, ""), Limits { timeout, ..LIMITS });
        assert_eq!(result.await.unwrap_err(), Error::Timeout);
        // Pings would end the silent connection only after this time.
        let timeout = Duration::from_secs(10);
        let result = client.send(request(&url, ""), Limits { timeout, ..LIMITS });
        result.await.unwrap();
        assert_eq!(server.connections(), 2);
    }
}

#[tokio::test]
async fn one_slow_call_leaves_a_working_connection_in_use() {
    let (server, client) = (Server::plain().await, client(true, None));
    let url = server.url("http", "/");
    post(&client, &url).await.unwrap();
    let timeout = Duration::from_secs(30);
    let hanging = request(&server.url("http", "/hang"), "");
    let (slow, ()) = tokio::join!(client.send(hanging, Limits { timeout, ..LIMITS }), async {
        post(&client, &url).await.unwrap();
        tokio::time::pause();
        tokio::time::advance(timeout).await;
        tokio::time::resume();
    });
    assert_eq!(slow.unwrap_err(), Error::Timeout);
    post(&client, &url).await.unwrap();
    assert_eq!(server.connections(), 1);
}
