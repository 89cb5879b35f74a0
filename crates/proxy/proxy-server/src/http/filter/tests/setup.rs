//! A proxy between a hyper client and an upstream that echoes request bodies.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use model::ConfigRevision;
use parking_lot::Mutex;
use proxy_config::compiled::TargetNode;
use proxy_config::{compile, parse_documents};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::{Executor, ProxyOptions, ProxyServer};

const CONFIG: &str = "
kind: Defaults
name: default
access_log: json
---
kind: Listener
name: edge
bind: 'LISTEN'
protocol: http
headers: { response: { add: { x-tag: edits } } }
---
kind: VirtualHost
name: all
domains: ['*']
routes:
- { match: { path: /direct }, respond: { status: 200, body: ok } }
- { match: { path: /short }, to: echo, timeout: 300ms }
- { match: { path: /retry }, to: echo, retry: { when: [5xx], times: 1, non_idempotent: true } }
- match: { path: /hedge }
  to: echo
  retry: { when: [5xx], times: 1, non_idempotent: true, per_try_timeout: 500ms, hedge: true }
- { match: { path: /mirror }, to: echo, mirror: [{ to: copies }] }
- { to: echo }
---
kind: Cluster
name: echo
endpoints: ['FIRST', 'SECOND']
http: VERSION
---
kind: Cluster
name: copies
endpoints: ['FIRST']
http: VERSION
";

/// A request or a response as it was received, with its trailers among its headers.
#[derive(Debug, Clone)]
pub(super) struct Message {
    /// 0 for a request.
    pub(super) status: u16,
    pub(super) body: String,
    path: String,
    fields: HeaderMap,
}

impl Message {
    async fn read(mut fields: HeaderMap, body: Incoming) -> hyper::Result<Self> {
        let body = body.collect().await?;
        fields.extend(body.trailers().cloned().unwrap_or_default());
        Ok(Self {
            status: 0,
            body: String::from_utf8(body.to_bytes().into()).unwrap(),
            path: String::new(),
            fields,
        })
    }

    pub(super) fn values(&self, name: &str) -> Vec<&str> {
        let values = self.fields.get_all(name).iter();
        values.map(|value| value.to_str().unwrap()).collect()
    }
}

type Requests = Arc<Mutex<Vec<Message>>>;

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Setup {
    pub(super) is_http2_client: bool,
    address: SocketAddr,
    requests: Requests,
    log: Log,
    _proxy: ProxyServer,
}

/// Runs `test` for each HTTP version of the client with each one of the upstream.
pub(super) async fn for_each_pairing(test: impl AsyncFn(Setup)) {
    for is_http2_client in [false, true] {
        for is_http2_upstream in [false, true] {
            println!("HTTP/2 client: {is_http2_client}, HTTP/2 upstream: {is_http2_upstream}");
            test(Setup::start(is_http2_client, is_http2_upstream).await).await;
        }
    }
}

pub(super) async fn eventually(is_done: impl Fn() -> bool) {
    testkit::eventually("the filter", is_done).await;
}

impl Setup {
    pub(super) async fn start(is_http2_client: bool, is_http2_upstream: bool) -> Self {
        testkit::clock::start_ticking();
        let (address, requests, log) = (unused_address(), Requests::default(), Log::default());
        let yaml = CONFIG
            .replace("LISTEN", &address.to_string())
            .replace("FIRST", &start_upstream(&requests).await.to_string())
            .replace("SECOND", &start_upstream(&requests).await.to_string())
            .replace("VERSION", if is_http2_upstream { "h2" } else { "h1" });
        let resources = parse_documents("test", &yaml)
            .unwrap()
            .into_iter()
            .collect();
        let target = TargetNode {
            node: "test".parse().unwrap(),
            labels: BTreeMap::new(),
            proxy_ip: address.ip(),
        };
        let config = compile(&resources, &target, None, ConfigRevision(1)).config;
        let options = ProxyOptions {
            workers: 1,
            executor: Executor::Local,
            access_log: Box::new(log.clone()),
            ..ProxyOptions::default()
        };
        let proxy = ProxyServer::start(options).unwrap();
        proxy.apply(config).await.remove(0).result.unwrap();
        Self {
            is_http2_client,
            address,
            requests,
            log,
            _proxy: proxy,
        }
    }

    /// The complete requests that have reached an upstream.
    pub(super) fn upstream_requests(&self) -> Vec<Message> {
        self.requests.lock().clone()
    }

    /// The first line of the access log.
    pub(super) async fn log_line(&self) -> serde_json::Value {
        eventually(|| self.log.0.lock().contains(&b'\n')).await;
        let log = String::from_utf8(self.log.0.lock().clone()).unwrap();
        serde_json::from_str(log.lines().next().unwrap()).unwrap()
    }

    pub(super) async fn post(&self, path: &str, filters: &str, body: &str) -> Message {
        self.send(path, filters, &[], body).await
    }

    pub(super) async fn send(
        &self,
        path: &str,
        filters: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Message {
        self.try_send(path, filters, headers, body).await.unwrap()
    }

    /// Sends a POST on a new connection, which is closed when this future is dropped.
    pub(super) async fn try_send(
        &self,
        path: &str,
        filters: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> hyper::Result<Message> {
        let mut request = Request::post(format!("http://test{path}"))
            .header("host", "test")
            .header("x-test-filters", filters);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let body = Full::new(Bytes::from(body.to_owned()));
        let request = request.body(body).unwrap();
        let stream = TcpStream::connect(self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let io = TokioIo::new(stream);
        let mut tasks = JoinSet::new();
        let response = if self.is_http2_client {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
            tasks.spawn(connection);
            sender.send_request(request).await?
        } else {
            let (mut sender, connection) = http1::handshake(io).await?;
            tasks.spawn(connection);
            sender.send_request(request).await?
        };
        let (parts, body) = response.into_parts();
        let message = Message::read(parts.headers, body).await?;
        let status = parts.status.as_u16();
        Ok(Message { status, ..message })
    }
}

/// A listener's config needs a fixed port. Each process has a loopback address of its own for that.
fn unused_address() -> SocketAddr {
    static PORT: AtomicU16 = AtomicU16::new(20_000);
    let [_, a, b, c] = (std::process::id() % (1 << 22) + (1 << 16)).to_be_bytes();
    SocketAddr::from(([127, a, b, c], PORT.fetch_add(1, Ordering::Relaxed)))
}

async fn start_upstream(requests: &Requests) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, requests) = (listener.local_addr().unwrap(), requests.clone());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let requests = requests.clone();
            let service = service_fn(move |request| echo(request, requests.clone()));
            tokio::spawn(async move {
                let server = auto::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    address
}

/// Echoes the body. The first request for `/retry` fails, and the first for `/hedge` hangs.
async fn echo(
    request: Request<Incoming>,
    requests: Requests,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (parts, body) = request.into_parts();
    let mut message = Message::read(parts.headers, body).await?;
    let path = parts.uri.path();
    message.path = path.to_owned();
    let mut response = Response::new(Full::from(message.body.clone()));
    let is_first = {
        let mut requests = requests.lock();
        requests.push(message);
        requests.iter().filter(|it| it.path == path).count() == 1
    };
    match path {
        "/retry" if is_first => *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE,
        "/hedge" if is_first => std::future::pending().await,
        _ => {}
    }
    Ok(response)
}
