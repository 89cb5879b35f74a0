//! The service port, as the node of a caller sees it: HTTP/2 in mutual TLS, without a second proxy.

use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use h2::ext::Protocol;
use h2::{Reason, RecvStream, SendStream};
use http::Request;
use mesh_report::report::FailureQuery;
use proxy_config::Address;
use proxy_config::compiled::{DiscoveryTarget, Endpoint, ResourceName};
use proxy_server::{Callers, HostedInstance, Identified, ProxyOptions, ServiceOptions, TcpCallee};
use testkit::eventually;
use tls::Session;
use tls::service::testing::TestCa;
use tls::service::{ServiceCertificates, ServiceId};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT, TestProxy, fresh_address, ok, read_request};
use crate::http2::{Client, FullResponse, fields, read_all, read_response, request_to};

const SERVICES: &str = "\
kind: Defaults
access_log: json
drain_timeout: 1ms
---
{ kind: Service, name: api }
---
{ kind: Service, name: db, protocol: tcp, ports: [15432] }
---
{ kind: Service, name: web }
---
{ kind: Service, name: batch }
";
const WEB_ID: &str = "spiffe://test.skein/ns/default/service/web";

/// A node that hosts `api` and `db`, and the certificates of a node that calls it.
struct Host {
    proxy: TestProxy,
    port: SocketAddr,
    ca: TestCa,
    own: ServiceCertificates,
    remote: ServiceCertificates,
}

struct NoLocalCallers;

impl Callers for NoLocalCallers {
    fn identify(
        &self,
        _: SocketAddr,
        _: SocketAddr,
        _: Option<TcpCallee>,
    ) -> BoxFuture<'_, Result<Identified, String>> {
        Box::pin(async { Err("there are no local callers".to_owned()) })
    }
}

impl Host {
    async fn start(policy: &str) -> Self {
        let (ca, port) = (TestCa::generate(), fresh_address());
        let own = ca.node("host", &[id("api"), id("db")]);
        let remote = ca.node("remote", &[id("web"), id("batch")]);
        let [_, second, third, _] = match port {
            SocketAddr::V4(port) => port.ip().octets(),
            SocketAddr::V6(_) => unreachable!(),
        };
        let range = format!("127.{second}.{third}.0/24").parse().unwrap();
        let options = ProxyOptions {
            service_certificates: own.clone(),
            services: Some(ServiceOptions::new(
                Some(port),
                range,
                Arc::new(NoLocalCallers),
            )),
            ..ProxyOptions::default()
        };
        let proxy = TestProxy::start_with(options, &with_policy(policy)).await;
        Self {
            proxy,
            port,
            ca,
            own,
            remote,
        }
    }

    /// Adds the instance `one` of `service`.
    async fn add(&self, service: &str, address: SocketAddr) -> HostedInstance {
        let name = ResourceName {
            namespace: "default".into(),
            name: service.into(),
        };
        let endpoint = Endpoint::local_instance(&"one".into(), &Address::Ip(address)).unwrap();
        let target = DiscoveryTarget::LocalInstances(name.clone());
        let server = &self.proxy.server;
        server.set_discovered([(target, Arc::from([endpoint]))]);
        let keys = [format!("default/local:{service}")];
        let has_endpoint = || server.metrics().availability(&keys)[&keys[0]].endpoints == 1;
        eventually("the instance's endpoint", has_endpoint).await;
        self.proxy.wait_for_workers().await;
        server.hosted_instances().add(name, "one", address)
    }

    async fn connect(&self, caller: &str, service: &str) -> Client {
        let name = format!("one.{service}.default.skein");
        let session = self.remote.client(&id(caller), &id(service), &name);
        Client::on(self.dial(session.unwrap().session).await).await
    }

    /// The plaintext side of a connection to the service port.
    async fn dial(&self, session: Session) -> DuplexStream {
        let (plain, other_end) = duplex(64 * 1024);
        let socket = TcpStream::connect(self.port).await.unwrap();
        socket.set_nodelay(true).unwrap();
        tokio::spawn(run_tls(session, socket, other_end));
        plain
    }
}

fn id(name: &str) -> ServiceId {
    ServiceId::service("default", name)
}

fn with_policy(policy: &str) -> String {
    let documents = policy.lines().map(|line| format!("---\n{line}\n"));
    SERVICES.to_owned() + &documents.collect::<String>()
}

/// Drives `session` between a socket and its plaintext, until either closes.
async fn run_tls(
    mut session: Session,
    mut socket: TcpStream,
    mut plain: DuplexStream,
) -> Option<()> {
    let (mut received, mut to_send) = (vec![0; 16 * 1024], vec![0; 16 * 1024]);
    loop {
        let mut bytes = Vec::new();
        while session.has_records() {
            session.write_records(&mut bytes).unwrap();
        }
        socket.write_all(&bytes).await.ok()?;
        tokio::select! {
            count = socket.read(&mut received) => {
                let (count, mut opened) = (count.ok().filter(|it| *it > 0)?, Vec::new());
                session.open(&received[..count], |chunk| opened.extend_from_slice(chunk)).ok()?;
                plain.write_all(&opened).await.ok()?;
            }
            count = plain.read(&mut to_send), if !session.is_handshaking() => {
                let count = count.ok().filter(|it| *it > 0)?;
                session.seal_all(&[IoSlice::new(&to_send[..count])]);
            }
        }
    }
}

async fn send(client: &Client, request: http::request::Builder) -> Result<FullResponse, h2::Error> {
    read_response(client.start(request, true).await.0).await
}

fn connect_request() -> http::request::Builder {
    Request::connect("one.db.default.skein:0")
}

/// An established tunnel.
struct Tunnel(SendStream<Bytes>, RecvStream);

impl Tunnel {
    async fn open(client: &Client, request: http::request::Builder) -> Self {
        let (response, sender) = client.start(request, false).await;
        let response = timeout(TIMEOUT, response).await.unwrap().unwrap();
        assert_eq!(response.status(), 200);
        Self(sender, response.into_body())
    }

    async fn assert_echoes(&mut self) {
        self.0.send_data(Bytes::from("ping"), false).unwrap();
        let data = timeout(TIMEOUT, self.1.data()).await.unwrap();
        assert_eq!(data.unwrap().unwrap(), "ping");
    }

    async fn assert_reset(mut self) {
        let end = timeout(TIMEOUT, read_all(&mut self.1)).await.unwrap();
        assert!(end.unwrap_err().is_reset());
    }
}

async fn echo_bytes(mut stream: TcpStream, _: usize) {
    let (mut reader, mut writer) = stream.split();
    let _ = tokio::io::copy(&mut reader, &mut writer).await;
}

/// Waits until the client has received a GOAWAY.
async fn wait_for_goaway(client: &Client) {
    let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
    let is_closing = || {
        matches!(
            client.send.clone().poll_ready(context),
            std::task::Poll::Ready(Err(_))
        )
    };
    eventually("a GOAWAY", is_closing).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_instance_gets_the_verified_identity_and_no_imitation_of_it() {
    let (host, backend) = (Host::start("").await, Backend::with_body("hello").await);
    let _instance = host.add("api", backend.address).await;
    let client = host.connect("web", "api").await;
    let mut request = request_to("GET", "/v1/items?page=2").header("x-forwarded-for", "192.0.2.7");
    let names = [
        "x-skein-caller",
        "x_skein_caller",
        "x.skein.caller",
        "x-forwarded-client-cert",
        "x-forwarded_client.cert",
    ];
    for name in names {
        request = request.header(name, "forged");
    }
    let request = request.header("x-forwarded-proto", "http");
    assert_eq!(send(&client, request).await.unwrap().text(), "hello");

    let seen = &backend.seen()[0];
    assert!(
        seen.head
            .starts_with("GET /v1/items?page=2 HTTP/1.1\r\nhost: a\r\n")
    );
    assert!(!seen.head.contains("forged"), "{}", seen.head);
    assert_eq!(seen.header("x-skein-caller"), [WEB_ID]);
    assert_eq!(seen.header("x-forwarded-for"), ["192.0.2.7"]);
    assert_eq!(seen.header("x-forwarded-proto"), ["http"]);
    let xfcc = seen.header("x-forwarded-client-cert").concat();
    assert!(xfcc.starts_with("By=spiffe://test.skein/ns/default/service/api;Hash="));
    assert!(xfcc.ends_with(&format!(";Subject=\"\";URI={WEB_ID}")));

    // The requests of different clients share the connection, so none may inherit a login.
    let login = request_to("GET", "/").header("authorization", "Negotiate YII");
    send(&client, login).await.unwrap();
    client.get("/").await;
    let seen = backend.seen();
    assert_ne!(seen[1].connection, seen[2].connection);
}

#[tokio::test]
async fn an_http2_instance_gets_no_identity_in_trailers() {
    let mut host = Host::start("").await;
    let config = SERVICES.replace("name: api }", "name: api, protocol: grpc }");
    host.proxy.apply(&config).await;
    let backend = crate::http2::upstream(h2::server::Builder::new(), crate::http2::echo).await;
    let _instance = host.add("api", backend.address).await;
    let client = host.connect("web", "api").await;
    let trailers = fields(&[
        ("x-skein-caller", "forged"),
        ("x.skein.caller", "forged"),
        ("checksum", "1"),
    ]);
    let response = client.post(request_to("POST", "/"), b"body", Some(trailers));
    let response = response.await.unwrap();
    assert_eq!(response.text(), "body");
    assert_eq!(response.trailers, Some(fields(&[("checksum", "1")])));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn denied_calls_do_not_reach_the_instance_and_are_reported_with_their_rule() {
    let policy = "{ kind: Authorization, name: api, service: api, \
        allow: [{ from: [web], methods: [GET], path_prefix: /v1 }], \
        deny: [{ from: ['*'], path_prefix: /v1/admin }] }";
    let (host, backend) = (Host::start(policy).await, Backend::with_body("hello").await);
    let _instance = host.add("api", backend.address).await;
    let (web, batch) = (
        host.connect("web", "api").await,
        host.connect("batch", "api").await,
    );
    assert_eq!(web.get("/v1/items").await.status, 200);
    let denied = batch.get("/v1/items").await;
    assert_eq!(denied.status, 403);
    assert!(
        denied
            .text()
            .starts_with("batch is not allowed to make this call to api")
    );
    for path in [
        "/v1admin",
        "/v1/../secret",
        "/v1/%2e%2e/secret",
        "/v1/..%2Fsecret",
        "/v1/..;/secret",
        "/v1/admin",
        "/v1//%61dmin/x",
        "/v1/admin%2Fx",
        "/v1/admin;x",
    ] {
        let status = web.get(path).await.status.as_u16();
        assert!(matches!(status, 400 | 403), "{path}: {status}");
    }
    let call = request_to("POST", "/v1/Add").header("content-type", "application/grpc");
    assert_eq!(send(&web, call).await.unwrap().header("grpc-status"), "7");
    assert_eq!(backend.seen().len(), 1);

    let labels = "caller=\"batch\",service=\"api\"";
    (host
        .proxy
        .wait_for_metric("service_calls_denied_total", labels, 1.0))
    .await;
    let metrics = host.proxy.server.metrics();
    let failures = metrics.failures(&FailureQuery::default());
    let failure = failures
        .iter()
        .find(|it| it.caller.as_deref() == Some("batch"));
    assert!(failure.unwrap().details.contains("Authorization/api"));
    let has_flow = |route| {
        let flows = metrics.counters().flows;
        flows
            .iter()
            .any(|it| it.key.route.as_deref() == Some(route))
    };
    eventually("named flows", || has_flow("api") && has_flow("rejected")).await;
    let [observed] = &metrics.observed_calls()[..] else {
        panic!()
    };
    assert_eq!(
        (&*observed.caller, observed.path_prefix.as_deref()),
        ("web", Some("/v1"))
    );
    let logged = || {
        host.proxy
            .log
            .lines()
            .into_iter()
            .find(|line| line["caller"] == "batch")
    };
    eventually("the log line", || logged().is_some()).await;
    assert_eq!(logged().unwrap()["filter"], "authorization");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn tunnels_that_would_bypass_the_rules_are_refused_and_others_are_relayed() {
    let backend = Backend::raw(|mut stream, number| async move {
        let request = read_request(&mut stream, &mut Vec::new(), number)
            .await
            .unwrap();
        if request.header("upgrade") != ["chat"] {
            return stream.write_all(&ok("")).await.unwrap();
        }
        assert_eq!(request.header("x-skein-caller"), [WEB_ID]);
        let accept = b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n";
        stream.write_all(accept).await.unwrap();
        echo_bytes(stream, number).await;
    });
    let (host, backend) = (Host::start("").await, backend.await);
    let _instances = [
        host.add("api", backend.address).await,
        host.add("db", backend.address).await,
    ];
    let client = host.connect("web", "api").await;
    assert_eq!(send(&client, connect_request()).await.unwrap().status, 403);
    let upgrade = |name| request_to("CONNECT", "/chat").extension(Protocol::from(name));
    for name in ["h2c", "H2C", "chat, h2c", "tls/1.0"] {
        assert_eq!(send(&client, upgrade(name)).await.unwrap().status, 403);
    }
    Tunnel::open(&client, upgrade("chat"))
        .await
        .assert_echoes()
        .await;
    assert_eq!(host.connect("web", "db").await.get("/").await.status, 403);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn only_a_revoked_permission_or_identity_ends_open_streams() {
    let allow = |from: &str, dry_run: bool| {
        format!(
            "{{ kind: Authorization, name: db, service: db, dry_run: {dry_run}, allow: [{{ from: [{from}] }}] }}"
        )
    };
    let (mut host, backend) = (
        Host::start(&allow("web", true)).await,
        Backend::raw(echo_bytes).await,
    );
    let instance = host.add("db", backend.address).await;
    let (web, batch) = (
        host.connect("web", "db").await,
        host.connect("batch", "db").await,
    );
    let mut kept = Tunnel::open(&web, connect_request()).await;
    let mut revoked = Tunnel::open(&batch, connect_request()).await;
    revoked.assert_echoes().await;
    let would_deny = |caller| host.proxy.metric("service_calls_would_deny_total", caller);
    assert_eq!((would_deny("web"), would_deny("batch")), (0.0, 1.0));

    host.proxy.apply(&with_policy(&allow("web", false))).await;
    revoked.assert_reset().await;
    eventually("one call in flight", || instance.in_flight() == 1).await;
    kept.assert_echoes().await;

    // A renewed certificate replaces the connection for new calls only.
    host.ca.issue(&host.own, "host", &id("db"), 3600);
    wait_for_goaway(&web).await;
    kept.assert_echoes().await;

    let is_removed = Arc::new(|_: &_| Err("the node was removed".to_owned()));
    host.own.set_trust(host.ca.trust(is_removed));
    kept.assert_reset().await;
    eventually("no call in flight", || instance.in_flight() == 0).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_closed_instance_finishes_its_calls_and_gets_no_others() {
    let (host, backend) = (Host::start("").await, Backend::raw(echo_bytes).await);
    let instance = host.add("db", backend.address).await;
    let client = host.connect("web", "db").await;
    let mut tunnel = Tunnel::open(&client, connect_request()).await;
    instance.close();
    wait_for_goaway(&client).await;
    assert_eq!(instance.in_flight(), 1);

    // The response to a half-close still arrives.
    tunnel.0.send_data(Bytes::from("last"), true).unwrap();
    let rest = timeout(TIMEOUT, read_all(&mut tunnel.1)).await.unwrap();
    assert_eq!(rest.unwrap().0, b"last");
    eventually("no call in flight", || instance.in_flight() == 0).await;
}

#[tokio::test]
async fn only_an_undelivered_call_is_refused() {
    let backend = Backend::raw(|mut stream, number| async move {
        read_request(&mut stream, &mut Vec::new(), number).await;
    });
    let (host, backend) = (Host::start("").await, backend.await);
    let _instances = [
        host.add("api", backend.address).await,
        host.add("db", fresh_address()).await,
    ];
    let broken = send(&host.connect("web", "api").await, request_to("POST", "/")).await;
    assert_eq!(broken.unwrap_err().reason(), Some(Reason::INTERNAL_ERROR));
    let undelivered = send(&host.connect("web", "db").await, connect_request()).await;
    assert_eq!(
        undelivered.unwrap_err().reason(),
        Some(Reason::REFUSED_STREAM)
    );
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_connection_needs_a_trusted_caller_and_a_local_instance_and_ends_before_expiry() {
    let (host, backend) = (Host::start("").await, Backend::with_body("hello").await);
    let _instance = host.add("api", backend.address).await;
    let foreign = host.ca.node("foreign", &[]);
    TestCa::generate().issue(&foreign, "foreign", &id("web"), 3600);
    for (certificates, name) in [
        (&foreign, "one.api.default.skein"),
        (&host.remote, "two.api.default.skein"),
        (&host.remote, "example.com"),
    ] {
        let session = certificates.client(&id("web"), &id("api"), name).unwrap();
        let (mut plain, mut received) = (host.dial(session.session).await, Vec::new());
        let closed = timeout(TIMEOUT, plain.read_to_end(&mut received)).await;
        assert_eq!(closed.unwrap().unwrap(), 0, "{name}");
    }
    let failures = || {
        host.proxy
            .server
            .metrics()
            .failures(&FailureQuery::default())
    };
    eventually("three reported failures", || failures().len() == 3).await;

    host.ca.issue(&host.remote, "remote", &id("web"), 5);
    wait_for_goaway(&host.connect("web", "api").await).await;
}

#[tokio::test]
async fn only_an_authenticated_node_learns_the_health_of_an_instance() {
    let host = Host::start("").await;
    let _instance = host.add("api", fresh_address()).await;
    let api = ResourceName {
        namespace: "default".into(),
        name: "api".into(),
    };
    let query = async |own: &ServiceCertificates| {
        let usable =
            proxy_server::is_instance_usable(own, host.port, &api, "one.api.default.skein");
        usable.await.ok()
    };
    // It accepts the host, so the refusal is the host's.
    let foreign = TestCa::generate().node("foreign", &[id("web")]);
    foreign.set_trust(host.ca.trust(Arc::new(|_| Ok(()))));
    let instances = host.proxy.server.hosted_instances();
    for is_failing in [false, true] {
        instances.set_failing(&api, "one", is_failing);
        assert_eq!(query(&host.remote).await, Some(!is_failing));
        assert_eq!(query(&foreign).await, None);
    }
}
