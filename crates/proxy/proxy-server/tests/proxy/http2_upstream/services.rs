//! Calls from an edge listener to the instances of another proxy, through relays that stand for the
//! network between their nodes.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use proxy_config::Address;
use proxy_config::compiled::{
    DiscoveryTarget, Endpoint, EndpointSource, Instance, Labels, ResourceName,
};
use proxy_server::{Callers, HostedInstance, Identified, ProxyOptions, ServiceOptions, TcpCallee};
use socket2::SockRef;
use testkit::eventually;
use tls::service::testing::TestCa;
use tls::service::{ServiceCertificates, ServiceId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::endings::{accepting, assert_ends_are_kept};
use crate::harness::{
    Backend, Client, Response, TIMEOUT, TestProxy, connect_tcp, fresh_address, read_request,
    wait_for_backpressure,
};

const SERVICES: &str = "\
{ kind: Service, name: api, balance: round_robin, instance_wait: 0s }
---
{ kind: Service, name: rpc, protocol: http2, instance_wait: 0s }
---
{ kind: Service, name: db, protocol: tcp, ports: [15432], instance_wait: 0s }
";
const EDGE: &str = "\
---
{ kind: Listener, name: edge, bind: \"EDGE\", protocol: http }
---
{ kind: Listener, name: db, bind: \"DB\", protocol: tcp, to: { service: db } }
---
kind: VirtualHost
name: all
domains: [\"*\"]
routes:
  - match: { path_prefix: /once }
    to: { service: api }
    retry: { when: [connect-failure], times: 0 }
  - { match: { path_prefix: /rpc }, to: { service: rpc } }
  - to: { service: api }
";

/// A calling proxy, and one that hosts the instances.
struct Nodes {
    caller: TestProxy,
    host: TestProxy,
    service_port: SocketAddr,
    ca: TestCa,
    caller_certificates: ServiceCertificates,
    host_certificates: ServiceCertificates,
    hosted: Vec<HostedInstance>,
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

impl Nodes {
    async fn start() -> Self {
        let (ca, service_port) = (TestCa::generate(), fresh_address());
        let ids = ["api", "db", "rpc"].map(|name| ServiceId::service("default", name));
        let host_certificates = ca.node("host", &ids);
        let caller_certificates = ca.node("caller", &[ServiceId::Edge]);
        let ip = service_port.ip().to_string();
        let range = format!("{}.0/24", ip.rsplit_once('.').unwrap().0);
        let (range, callers) = (range.parse().unwrap(), Arc::new(NoLocalCallers));
        let host = ProxyOptions {
            workers: 1,
            service_certificates: host_certificates.clone(),
            services: Some(ServiceOptions::new(Some(service_port), range, callers)),
            ..ProxyOptions::default()
        };
        let caller = ProxyOptions {
            workers: 1,
            service_certificates: caller_certificates.clone(),
            ..ProxyOptions::default()
        };
        let edge = EDGE.replace("DB", &fresh_address().to_string());
        Self {
            caller: TestProxy::start_with(caller, &format!("{SERVICES}{edge}")).await,
            host: TestProxy::start_with(host, SERVICES).await,
            service_port,
            ca,
            caller_certificates,
            host_certificates,
            hosted: Vec::new(),
        }
    }

    /// Makes the host run these instances, given by id and address.
    async fn run(&mut self, service: &str, instances: &[(&str, SocketAddr)]) {
        let endpoints = instances.iter().map(|(id, address)| {
            Endpoint::local_instance(&(*id).into(), &Address::Ip(*address)).unwrap()
        });
        let target = DiscoveryTarget::LocalInstances(name(service));
        publish(&self.host, target, &format!("local:{service}"), endpoints).await;
        let table = self.host.server.hosted_instances();
        for (id, address) in instances {
            self.hosted.push(table.add(name(service), id, *address));
        }
    }

    /// Makes the caller know these instances, given by id and service port.
    async fn register(&self, service: &str, instances: &[(&str, SocketAddr)]) {
        let endpoints = instances.iter().map(|(id, via)| {
            let instance = Instance {
                id: (*id).into(),
                node: "host".parse().unwrap(),
                via: *via,
                address: Address::Ip(fresh_address()),
                details: Default::default(),
            };
            Endpoint {
                address: instance.identity(),
                socket: None,
                weight: 1,
                zone: None,
                priority: 0,
                labels: Labels::default(),
                hostname: None,
                source: EndpointSource::Registered((*id).into()),
                instance: Some(Arc::new(instance)),
            }
        });
        let (target, cluster) = (
            DiscoveryTarget::Service(name(service)),
            format!("service:{service}"),
        );
        publish(&self.caller, target, &cluster, endpoints).await;
    }

    async fn post(&self, path: &str) -> Response {
        let mut client = self.caller.connect().await;
        let request = format!("POST {path} HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\norder");
        client.send(&request).await;
        client.response().await
    }

    async fn connect_to_db(&self) -> TcpStream {
        connect_tcp(self.caller.address("db")).await
    }

    async fn wait_for_error(&self, text: &str) {
        let matches = async {
            loop {
                let response = self.caller.get("/once").await;
                if response.status == 503 && response.text().contains(text) {
                    return;
                }
            }
        };
        timeout(TIMEOUT, matches).await.expect(text);
    }
}

fn name(service: &str) -> ResourceName {
    ResourceName {
        namespace: "default".into(),
        name: service.into(),
    }
}

/// Sets a cluster's endpoints, and waits until its worker has them.
async fn publish(
    proxy: &TestProxy,
    target: DiscoveryTarget,
    cluster: &str,
    endpoints: impl Iterator<Item = Endpoint>,
) {
    let endpoints: Arc<[Endpoint]> = endpoints.collect();
    proxy.server.set_discovered([(target, endpoints.clone())]);
    let is_published = || {
        let cluster = proxy.server.cluster(&format!("default/{cluster}")).unwrap();
        let has = |it: &Endpoint| cluster.endpoints.iter().any(|of| of.address == it.address);
        cluster.endpoints.len() == endpoints.len() && endpoints.iter().all(has)
    };
    eventually("the endpoints to be published", is_published).await;
    proxy.wait_for_workers().await;
}

/// Passes connections on to a service port, and holds their data back while it is silent.
struct Relay {
    listener: Backend,
    connections: Arc<AtomicUsize>,
    is_silent: Arc<AtomicBool>,
}

impl Relay {
    async fn to(port: SocketAddr) -> Self {
        let (connections, is_silent) = (Arc::<AtomicUsize>::default(), Arc::default());
        let state = (connections.clone(), Arc::clone(&is_silent));
        let listener = Backend::raw(move |mut near, _| {
            let (connections, is_silent) = state.clone();
            async move {
                connections.fetch_add(1, Ordering::Relaxed);
                let mut far = connect_tcp(port).await;
                near.set_nodelay(true)
                    .and_then(|()| far.set_nodelay(true))
                    .unwrap();
                let (near, far) = (near.split(), far.split());
                tokio::select! {
                    _ = pass(near.0, far.1, &is_silent) => {}
                    _ = pass(far.0, near.1, &is_silent) => {}
                }
            }
        });
        Self {
            listener: listener.await,
            connections,
            is_silent,
        }
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }
}

async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    is_silent: &AtomicBool,
) -> Option<()> {
    let mut buffer = vec![0; 16 * 1024];
    loop {
        let count = from.read(&mut buffer).await.ok().filter(|it| *it > 0)?;
        while is_silent.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        to.write_all(&buffer[..count]).await.ok()?;
    }
}

/// Both ends of a TCP connection to `db`.
async fn pair(nodes: &Nodes, accepted: &mut mpsc::Receiver<TcpStream>) -> (TcpStream, TcpStream) {
    let client = nodes.connect_to_db().await;
    let server = timeout(TIMEOUT, accepted.recv()).await.unwrap();
    (client, server.unwrap())
}

async fn assert_passes(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_u8(7).await.unwrap();
    assert_eq!(timeout(TIMEOUT, to.read_u8()).await.unwrap().unwrap(), 7);
}

async fn assert_is_reset(mut stream: TcpStream) {
    let end = timeout(TIMEOUT, stream.read_u8()).await.unwrap();
    assert_eq!(end.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn calls_share_a_connection_until_a_certificate_is_renewed() {
    let (mut nodes, backend) = (Nodes::start().await, Backend::with_body("done").await);
    let relay = Relay::to(nodes.service_port).await;
    nodes.run("api", &[("a", backend.address)]).await;
    nodes
        .register("api", &[("a", relay.listener.address)])
        .await;
    let assert_calls_succeed = async || {
        for response in join_all((0..10).map(|_| nodes.post("/once"))).await {
            assert_eq!(response.text(), "done");
        }
    };
    assert_calls_succeed().await;
    assert_eq!(relay.connections(), 1);
    let caller = backend.seen()[0].header("x-skein-caller").concat();
    assert_eq!(caller, "spiffe://test.skein/edge");

    let (ca, certificates) = (&nodes.ca, &nodes.caller_certificates);
    ca.issue(certificates, "caller", &ServiceId::service("a", "b"), 600);
    assert_calls_succeed().await;
    assert_eq!(relay.connections(), 1);
    ca.issue(certificates, "caller", &ServiceId::Edge, 600);
    assert_calls_succeed().await;
    assert_eq!(relay.connections(), 2);
    let api = ServiceId::service("default", "api");
    ca.issue(&nodes.host_certificates, "host", &api, 600);
    assert_calls_succeed().await;
    assert_eq!(backend.seen().len(), 40);

    ca.issue(certificates, "caller", &ServiceId::Edge, -10);
    nodes
        .wait_for_error("no valid certificate for the caller")
        .await;
    assert_eq!(backend.seen().len(), 40);
}

#[tokio::test]
async fn an_undelivered_post_moves_on_even_without_retries() {
    let (mut nodes, backend) = (Nodes::start().await, Backend::with_body("done").await);
    let port = nodes.service_port;
    let hosted = [("up", backend.address), ("stopped", fresh_address())];
    nodes.run("api", &hosted).await;
    let broken = [
        (("stopped", port), "the instance is not accepting requests"),
        (("unknown", port), "node refused the connection"),
        (("far", fresh_address()), "node cannot be reached"),
    ];
    let all = [&broken.map(|(instance, _)| instance)[..], &[("up", port)]].concat();
    nodes.register("api", &all).await;
    for _ in 0..8 {
        assert_eq!(nodes.post("/once").await.text(), "done");
    }
    let bodies: Vec<_> = backend.seen().into_iter().map(|it| it.body).collect();
    assert_eq!(bodies, [b"order"; 8]);

    for (instance, error) in broken {
        nodes.register("api", &[instance]).await;
        nodes.wait_for_error(error).await;
    }
}

#[tokio::test]
async fn a_delivered_call_is_repeated_only_if_it_is_idempotent() {
    let (mut nodes, received) = (Nodes::start().await, Arc::<AtomicUsize>::default());
    let crashing = || {
        let counter = received.clone();
        Backend::raw(move |mut stream, connection| {
            let counter = counter.clone();
            async move {
                read_request(&mut stream, &mut Vec::new(), connection).await;
                counter.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    let (first, second, port) = (crashing().await, crashing().await, nodes.service_port);
    let hosted = [("a", first.address), ("b", second.address)];
    nodes.run("api", &hosted).await;
    nodes.register("api", &[("a", port), ("b", port)]).await;
    assert_eq!(nodes.post("/").await.status, 502);
    assert_eq!(received.swap(0, Ordering::Relaxed), 1);
    assert_eq!(nodes.caller.get("/").await.status, 502);
    assert_eq!(received.load(Ordering::Relaxed), 3);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_silent_node_loses_a_waiting_get_and_keeps_a_started_response() {
    let (mut nodes, backend) = (Nodes::start().await, Backend::with_body("done").await);
    let (stalling, mut accepted) = accepting().await;
    let relay = Relay::to(nodes.service_port).await;
    let hosted = [("a", stalling.address), ("b", backend.address)];
    nodes.run("api", &hosted).await;
    let instances = [("a", relay.listener.address), ("b", nodes.service_port)];
    nodes.register("api", &instances).await;

    let mut reach_stalling = async || -> (Client, TcpStream) {
        loop {
            let mut client = nodes.caller.connect().await;
            client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            tokio::select! {
                held = accepted.recv() => break (client, held.unwrap()),
                response = client.response() => assert_eq!(response.text(), "done"),
            }
        }
    };
    let (mut streaming, mut source) = reach_stalling().await;
    source
        .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\na")
        .await
        .unwrap();
    timeout(TIMEOUT, streaming.stream.peek(&mut [0]))
        .await
        .unwrap()
        .unwrap();
    let (mut client, _held) = reach_stalling().await;
    relay.is_silent.store(true, Ordering::Relaxed);
    timeout(3 * TIMEOUT, client.stream.readable())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(client.response().await.text(), "done");
    relay.is_silent.store(false, Ordering::Relaxed);
    source.write_all(b"b").await.unwrap();
    assert_eq!(streaming.response().await.text(), "ab");
    assert_eq!(relay.connections(), 1);
}

#[tokio::test]
async fn tcp_passes_on_the_data_before_a_reset() {
    let (mut nodes, (db, mut accepted)) = (Nodes::start().await, accepting().await);
    nodes.run("db", &[("up", db.address)]).await;
    nodes.register("db", &[("up", nodes.service_port)]).await;
    assert_ends_are_kept(async || pair(&nodes, &mut accepted).await).await;
}

#[tokio::test]
async fn tcp_keeps_half_closes_resets_and_back_pressure() {
    let (mut nodes, (db, mut accepted)) = (Nodes::start().await, accepting().await);
    let relay = Relay::to(nodes.service_port).await;
    nodes
        .run("db", &[("up", db.address), ("stopped", fresh_address())])
        .await;
    let instances = [
        ("stopped", nodes.service_port),
        ("up", relay.listener.address),
    ];
    nodes.register("db", &instances).await;

    // A connection whose instance does not read must not hold up those that follow.
    let (mut stalled, _not_reading) = pair(&nodes, &mut accepted).await;
    let sent = Arc::<AtomicUsize>::default();
    let counter = sent.clone();
    tokio::spawn(async move {
        while let Ok(count) = stalled.write(&[0; 16 * 1024]).await {
            counter.fetch_add(count, Ordering::Relaxed);
        }
    });
    wait_for_backpressure(&sent).await;

    let data: Vec<u8> = (0..600_000_u32).map(|it| (it % 251) as u8).collect();
    let send = async |from: &mut TcpStream, to: &mut TcpStream| {
        let mut received = Vec::new();
        let writing = async { from.write_all(&data).await.and(from.shutdown().await) };
        let both = async { tokio::try_join!(writing, to.read_to_end(&mut received)) };
        timeout(TIMEOUT, both).await.unwrap().unwrap();
        assert!(received == data);
    };
    let (mut client, mut server) = pair(&nodes, &mut accepted).await;
    send(&mut client, &mut server).await;
    send(&mut server, &mut client).await;
    let (mut client, mut server) = pair(&nodes, &mut accepted).await;
    send(&mut server, &mut client).await;
    send(&mut client, &mut server).await;

    for client_resets in [true, false] {
        let (client, server) = pair(&nodes, &mut accepted).await;
        let (mut resetting, mut other) = match client_resets {
            true => (client, server),
            false => (server, client),
        };
        assert_passes(&mut resetting, &mut other).await;
        SockRef::from(&resetting)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(resetting);
        assert_is_reset(other).await;
    }
    assert_eq!(relay.connections(), 1);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_denied_connection_is_reset_and_a_revoked_node_loses_open_ones() {
    let (mut nodes, (db, mut accepted)) = (Nodes::start().await, accepting().await);
    let backend = Backend::with_body("done").await;
    for (service, address) in [("db", db.address), ("api", backend.address)] {
        nodes.run(service, &[("a", address)]).await;
        nodes.register(service, &[("a", nodes.service_port)]).await;
    }
    let deny = "---\n{ kind: Authorization, name: db, service: db, allow: [{ from: [api] }] }";
    nodes.host.apply(&format!("{SERVICES}{deny}")).await;
    assert_is_reset(nodes.connect_to_db().await).await;
    assert!(accepted.is_empty());

    nodes.host.apply(SERVICES).await;
    let (mut client, mut server) = pair(&nodes, &mut accepted).await;
    assert_passes(&mut server, &mut client).await;
    assert_eq!(nodes.caller.get("/").await.text(), "done");
    let removed = nodes.ca.trust(Arc::new(|_| Err("removed".to_owned())));
    nodes.caller_certificates.set_trust(removed);
    let response = nodes.caller.get("/").await;
    assert!(
        response
            .text()
            .contains("did not prove the service's identity")
    );
    assert_is_reset(client).await;
    assert_eq!(backend.seen().len(), 1);
}

#[tokio::test]
async fn the_mark_of_a_suspect_call_is_not_forwarded() {
    let (mut nodes, backend) = (Nodes::start().await, Backend::with_body("done").await);
    nodes.run("api", &[("a", backend.address)]).await;
    nodes.register("api", &[("a", nodes.service_port)]).await;
    let mut client = nodes.caller.connect().await;
    let request = "GET / HTTP/1.1\r\nhost: a\r\nx-skein-isolate: 1\r\n\r\n";
    client.send(request).await;
    assert_eq!(client.response().await.text(), "done");
    assert!(backend.seen()[0].header("x-skein-isolate").is_empty());
}

#[tokio::test]
async fn a_call_that_ended_the_connection_to_one_instance_spares_that_to_the_next() {
    let mut nodes = Nodes::start().await;
    let backend = super::sharing::fragile(false).await;
    let other = super::sharing::fragile(false).await;
    nodes
        .run("rpc", &[("a", backend.address), ("b", other.address)])
        .await;
    let instances = ["a", "b"].map(|id| (id, nodes.service_port));
    let mut posts = Vec::new();
    // Each POST can go to only one instance.
    for instance in instances {
        nodes.register("rpc", &[instance]).await;
        let mut post = nodes.caller.connect().await;
        post.send("POST /rpc HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\n")
            .await;
        posts.push(post);
        nodes
            .host
            .wait_for_metric("cluster_upstream_rq_total", "", posts.len() as f64)
            .await;
        nodes.register("rpc", &instances).await;
    }
    assert_eq!(nodes.caller.get("/rpc/fatal").await.status, 502);
    let mut statuses = Vec::new();
    for mut post in posts {
        post.send("a").await;
        statuses.push(post.response().await.status);
    }
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 502]);
}
