//! A proxy in front of one upstream, and a client for each protocol.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method, Version};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use proxy_server::ProxyOptions;
use serde_json::Value;
use testkit::eventually;
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT, TestProxy, connect_tcp};

/// How the client sends a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http1,
    Http2,
    /// HTTP/2 with gRPC's method and headers.
    Grpc,
}

pub(crate) const PROTOCOLS: [Protocol; 3] = [Protocol::Http1, Protocol::Http2, Protocol::Grpc];

/// The body of a mock server's response.
pub(crate) type Body = BoxBody<Bytes, Infallible>;

pub(crate) fn body(data: impl Into<Bytes>) -> Body {
    Full::new(data.into()).boxed()
}

/// A mock server for HTTP/1.1 and HTTP/2 that records its requests.
pub(crate) struct Server {
    backend: Backend,
    requests: Arc<Mutex<Vec<http::Request<Bytes>>>>,
}

impl Server {
    /// `respond` gets each request once its body is complete.
    pub(crate) async fn start<F, W>(respond: F) -> Self
    where
        F: Fn(http::Request<Bytes>) -> W + Send + Sync + 'static,
        W: Future<Output = http::Response<Body>> + Send + 'static,
    {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (recorded, respond) = (requests.clone(), Arc::new(respond));
        let service = service_fn(move |request: http::Request<Incoming>| {
            let (recorded, respond) = (recorded.clone(), respond.clone());
            async move {
                let (head, body) = request.into_parts();
                let request = http::Request::from_parts(head, body.collect().await?.to_bytes());
                recorded.lock().push(request.clone());
                Ok::<_, hyper::Error>(respond(request).await)
            }
        });
        let backend = Backend::raw(move |stream, _| {
            let service = service.clone();
            async move {
                let server = auto::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            }
        });
        Self {
            backend: backend.await,
            requests,
        }
    }

    /// Responds with 200 and `ok`, and to a gRPC call with an empty success.
    pub(crate) async fn ok() -> Self {
        Self::start(async |request| {
            let response = http::Response::builder();
            let content_type = request.headers().get("content-type");
            match content_type.is_some_and(|value| value == "application/grpc") {
                true => (response.header("content-type", "application/grpc"))
                    .header("grpc-status", "0")
                    .body(body("")),
                false => response.body(body("ok")),
            }
            .unwrap()
        })
        .await
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.backend.address
    }

    pub(crate) fn requests(&self) -> Vec<http::Request<Bytes>> {
        self.requests.lock().clone()
    }

    pub(crate) fn last_request(&self) -> http::Request<Bytes> {
        self.requests().pop().expect("the server had a request")
    }

    /// The values of a header in the last request.
    pub(crate) fn last_header(&self, name: &str) -> Vec<String> {
        let request = self.last_request();
        let values = request.headers().get_all(name).iter();
        values
            .map(|value| value.to_str().unwrap().to_owned())
            .collect()
    }
}

/// A proxy with two workers and a JSON access log, in front of `upstream`.
pub(crate) struct Gateway {
    pub(crate) proxy: TestProxy,
    pub(crate) upstream: Server,
}

/// A config in the form of the guides' examples, with these `filters` on its virtual host.
pub(crate) fn with_filters(filters: &str) -> String {
    with_host(&format!("filters: {filters}\nroutes: [{{ to: api }}]"))
}

/// The same, with `fields` as the rest of the virtual host.
pub(crate) fn with_host(fields: &str) -> String {
    format!(
        "kind: Listener\nname: edge\nbind: \":8080\"\nprotocol: http\n---\n\
         kind: Cluster\nname: api\nendpoints: [\"127.0.0.1:9000\"]\n---\n\
         kind: VirtualHost\nname: api\ndomains: [\"*\"]\n{fields}\n"
    )
}

/// The first YAML block of a guide.
pub(crate) fn guide_example(markdown: &str) -> &str {
    let (_, rest) = markdown.split_once("```yaml\n").unwrap();
    rest.split_once("```").unwrap().0
}

impl Gateway {
    /// Applies `yaml`, in which `":8080"` stands for the listener's address and `127.0.0.1:9000`
    /// for the upstream's.
    pub(crate) async fn start(yaml: &str) -> Self {
        Self::start_with(ProxyOptions::default(), Server::ok().await, yaml).await
    }

    /// Applies the example of a guide, such as `include_str!("../../../../../docs/traffic/filters/cors.md")`.
    pub(crate) async fn from_guide(markdown: &str) -> Self {
        Self::start(guide_example(markdown)).await
    }

    pub(crate) async fn start_with(options: ProxyOptions, upstream: Server, yaml: &str) -> Self {
        let proxy = TestProxy::start_with(options, &complete(yaml, &upstream)).await;
        Self { proxy, upstream }
    }

    pub(crate) async fn apply(&mut self, yaml: &str) {
        self.proxy.apply(&complete(yaml, &self.upstream)).await;
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.proxy.server.listeners()[0].result.clone().unwrap()
    }

    /// A request to `api.example.com` without a body.
    pub(crate) async fn get(
        &self,
        protocol: Protocol,
        target: &str,
        headers: &[(&str, &str)],
    ) -> Reply {
        let mut request = http::Request::get(target);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        self.send(protocol, request.body(body("")).unwrap()).await
    }

    /// Sends a request on a new connection, and reads the whole response.
    pub(crate) async fn send(&self, protocol: Protocol, request: http::Request<Body>) -> Reply {
        let (head, body) = self.open(protocol, request).await.into_parts();
        let body = timeout(TIMEOUT, body.collect()).await.unwrap().unwrap();
        Reply {
            status: head.status.as_u16(),
            headers: head.headers,
            trailers: body.trailers().cloned().unwrap_or_default(),
            body: body.to_bytes(),
        }
    }

    /// Sends a request on a new connection, and returns when the response head has arrived.
    pub(crate) async fn open(
        &self,
        protocol: Protocol,
        mut request: http::Request<Body>,
    ) -> http::Response<Incoming> {
        let stream = TokioIo::new(connect_tcp(self.address()).await);
        let default_host = "api.example.com".parse().unwrap();
        let host = request.headers_mut().remove("host").unwrap_or(default_host);
        if protocol == Protocol::Http1 {
            request.headers_mut().insert("host", host);
            let (mut sender, connection) = http1::handshake(stream).await.unwrap();
            tokio::spawn(connection);
            return timeout(TIMEOUT, sender.send_request(request))
                .await
                .unwrap()
                .unwrap();
        }
        let uri = format!("http://{}{}", host.to_str().unwrap(), request.uri());
        (*request.uri_mut(), *request.version_mut()) = (uri.parse().unwrap(), Version::HTTP_2);
        if protocol == Protocol::Grpc {
            *request.method_mut() = Method::POST;
            let headers = request.headers_mut();
            headers.insert("content-type", "application/grpc".parse().unwrap());
            headers.insert("te", "trailers".parse().unwrap());
        }
        let (mut sender, connection) = http2::Builder::new(TokioExecutor::new())
            // The cookies of the largest OIDC session exceed hyper's default of 16 KiB.
            .max_header_list_size(64 * 1024)
            .handshake(stream)
            .await
            .unwrap();
        tokio::spawn(connection);
        timeout(TIMEOUT, sender.send_request(request))
            .await
            .unwrap()
            .unwrap()
    }

    /// Waits for the access log line of a request. A local reply has the id in `x-request-id`; a
    /// forwarded request must be sent with one.
    pub(crate) async fn log_line(&self, request_id: &str) -> Value {
        let find =
            || (self.proxy.log.lines().into_iter()).find(|line| line["request_id"] == request_id);
        eventually("the access log line", || find().is_some()).await;
        find().unwrap()
    }

    /// The value of `skein_filter_requests_total` for a filter's name and a result.
    pub(crate) fn results(&self, filter: &str, result: &str) -> u64 {
        let metrics = self.proxy.metrics();
        let labels = [
            format!("filter=\"{filter}\""),
            format!("result=\"{result}\""),
        ];
        let series = metrics.lines().filter(|line| {
            line.starts_with("skein_filter_requests_total{")
                && labels.iter().all(|it| line.contains(it))
        });
        series
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
            .sum()
    }
}

fn complete(yaml: &str, upstream: &Server) -> String {
    let yaml = yaml.replace("\":8080\"", "\"EDGE\"");
    let yaml = yaml.replace("127.0.0.1:9000", &upstream.address().to_string());
    match yaml.contains("kind: Defaults") {
        true => yaml,
        false => format!("kind: Defaults\naccess_log: json\n---\n{yaml}"),
    }
}

/// A complete response.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    pub(crate) trailers: HeaderMap,
}

impl Reply {
    /// The first value of a header; empty if there is none.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    }

    /// The `grpc-status` of a gRPC response, or else the HTTP status.
    pub(crate) fn code(&self) -> u16 {
        let code = self.headers.get("grpc-status");
        let code = code.or_else(|| self.trailers.get("grpc-status"));
        code.map_or(self.status, |code| code.to_str().unwrap().parse().unwrap())
    }

    /// Asserts that the request reached an upstream that responded with success.
    #[track_caller]
    pub(crate) fn assert_ok(&self) {
        assert!(
            self.status == 200 && matches!(self.code(), 0 | 200),
            "{self:?}"
        );
    }

    /// Asserts `grpc_status` for a gRPC call, and `status` for any other request.
    #[track_caller]
    pub(crate) fn assert_rejected(&self, protocol: Protocol, status: u16, grpc_status: u16) {
        let expected = match protocol {
            Protocol::Grpc => (200, grpc_status),
            _ => (status, status),
        };
        assert_eq!((self.status, self.code()), expected, "{self:?}");
    }
}
