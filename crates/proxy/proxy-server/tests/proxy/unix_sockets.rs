//! Upstreams on Unix domain sockets.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mesh_health::{EndpointKey, Verdict};
use proxy_server::health_check::HealthChecker;
use tempfile::TempDir;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT, TestProxy, compiled, ok, read_request};
use crate::pki::Authority;

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

/// A server on a Unix socket, which runs until it is dropped.
struct Server {
    path: PathBuf,
    connections: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Server {
    fn start<F, W>(path: &Path, serve: F) -> Self
    where
        F: Fn(UnixStream) -> W + Send + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        let listener = UnixListener::bind(path).unwrap();
        let connections = Arc::<AtomicUsize>::default();
        let count = connections.clone();
        let task = tokio::spawn(async move {
            let mut all = tokio::task::JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                all.spawn(serve(stream));
            }
        });
        Self {
            path: path.to_owned(),
            connections,
            task,
        }
    }

    /// A server that responds to every request with this body.
    fn with_body(path: &Path, text: &'static str) -> Self {
        Self::start(path, move |mut stream| async move {
            let mut buffer = Vec::new();
            while read_request(&mut stream, &mut buffer, 0).await.is_some() {
                stream.write_all(&ok(text)).await.unwrap();
            }
        })
    }
}

fn socket_directory() -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.sock");
    (directory, path)
}

fn config(path: &Path, settings: &str) -> String {
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n  - to: web\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"unix:{}\"]\n{settings}\n\
         ---\nkind: Defaults\nname: default\naccess_log: json\n",
        path.display()
    )
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn forwards_requests_to_a_socket_and_reuses_the_connection() {
    let (_directory, path) = socket_directory();
    let server = Server::with_body(&path, "hi");
    let proxy = TestProxy::start(&config(&path, "connections: { tcp_keepalive: {} }")).await;
    let mut client = proxy.connect().await;
    for _ in 0..3 {
        client.send(GET).await;
        assert_eq!(client.response().await.text(), "hi");
    }
    assert_eq!(server.connections.load(Ordering::Relaxed), 1);
    eventually("three lines", || proxy.log.lines().len() == 3).await;
    let label = format!("unix:{}", path.display());
    assert_eq!(proxy.log.lines()[0]["upstream"], *label);
}

#[tokio::test]
async fn a_socket_without_a_server_is_a_connect_failure() {
    let (directory, path) = socket_directory();
    let proxy = TestProxy::start(&config(&path, "")).await;
    let fails = async || {
        let response = proxy.get("/").await;
        assert_eq!(response.status, 503);
        let status = response.header("proxy-status")[0].to_owned();
        assert!(status.contains("error=connection_refused"), "{status}");
        // The path must not leak to the client.
        assert!(
            !format!("{response:?}").contains("app.sock"),
            "{response:?}"
        );
    };
    // No file, a file that is not a socket, and a stale socket.
    fails().await;
    std::fs::write(&path, "").unwrap();
    fails().await;
    std::fs::remove_file(&path).unwrap();
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    fails().await;
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"UF\"", 3.0)
        .await;
    std::fs::remove_file(&path).unwrap();
    let _server = Server::with_body(&path, "hi");
    assert_eq!(proxy.get("/").await.text(), "hi");
    drop(directory);
}

#[tokio::test]
async fn fails_over_from_a_socket_to_other_endpoints() {
    let (_directory, path) = socket_directory();
    let backend = Backend::with_body("other").await;
    let text = config(&path, "balance: round_robin");
    let both = text.replace(
        "endpoints: [",
        &format!("endpoints: [\"{}\", ", backend.address),
    );
    let proxy = TestProxy::start(&both).await;
    for _ in 0..4 {
        assert_eq!(proxy.get("/").await.text(), "other");
    }
    assert!(proxy.metric("cluster_upstream_cx_connect_fail_total", "") >= 1.0);
}

#[tokio::test]
async fn relays_tcp_and_half_close_to_a_socket() {
    let (_directory, path) = socket_directory();
    let _server = Server::start(&path, |mut stream| async move {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        bytes.reverse();
        stream.write_all(&bytes).await.unwrap();
    });
    let proxy = TestProxy::start(&format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: db\n\
         ---\nkind: Cluster\nname: db\nendpoints: [\"unix:{}\"]\n",
        path.display()
    ))
    .await;
    let sent: Vec<u8> = (0..1_000_000_u32).map(|at| (at % 251) as u8).collect();
    let mut stream = TcpStream::connect(proxy.address("edge")).await.unwrap();
    stream.write_all(&sent).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut received = Vec::new();
    let read = timeout(TIMEOUT, stream.read_to_end(&mut received)).await;
    read.expect("a response in time").unwrap();
    received.reverse();
    assert!(received == sent, "{} bytes", received.len());
}

#[tokio::test]
async fn tls_and_http2_work_over_a_socket() {
    let (_directory, path) = socket_directory();
    let ca = Authority::new();
    let own = ca.issue("own", &["app.example"]);
    let acceptor = ca.server_with_alpn(&own, &["h2"]);
    let _server = Server::start(&path, move |stream| {
        let accept = acceptor.accept(stream);
        async move {
            let mut connection = h2::server::handshake(accept.await.unwrap()).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let response = http::Response::builder().status(204).body(()).unwrap();
                respond.send_response(response, true).unwrap();
            }
        }
    });
    let settings = format!(
        "http: h2\ntls: {{ trusted_ca: {}, sni: app.example }}",
        ca.ca().display()
    );
    let proxy = TestProxy::start(&config(&path, &settings)).await;
    for _ in 0..3 {
        assert_eq!(proxy.get("/").await.status, 204);
    }
}

#[tokio::test]
async fn health_checks_use_the_socket() {
    let (_directory, path) = socket_directory();
    let server = Server::with_body(&path, "ok");
    let config = compiled(&config(
        &path,
        "probe: { http: /, every: 50ms, unhealthy_after: 1, healthy_after: 1 }",
    ));
    let cluster = config.clusters.values().next().unwrap();
    let endpoint = &cluster.endpoints[0];
    let key = EndpointKey {
        cluster: cluster.key.clone(),
        address: endpoint.address,
    };
    let mut probe = cluster.probe.clone().unwrap();
    probe.socket = endpoint.socket.clone();
    let mut checker = HealthChecker::new();
    checker.assign([(key, probe)].into());
    let reports = checker.reports();
    let has_verdict = |verdict| {
        let reports = reports.borrow();
        let report = reports.get(&cluster.key);
        report.is_some_and(|report| report.verdicts.get(&endpoint.address) == Some(&verdict))
    };
    eventually("a healthy verdict", || has_verdict(Verdict::Healthy)).await;
    let path = server.path.clone();
    drop(server);
    std::fs::remove_file(&path).unwrap();
    eventually("an unhealthy verdict", || has_verdict(Verdict::Unhealthy)).await;
}
