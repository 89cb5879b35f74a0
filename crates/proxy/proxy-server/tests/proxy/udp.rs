//! UDP listeners: sessions, their limits, timeouts and draining.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proxy_server::{BindError, ProxyOptions};
use testkit::eventually;
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::harness::{Backend, TIMEOUT, TestProxy, fresh_address, ok, settle};

/// A server that responds to each datagram with its name followed by the payload.
struct Server {
    address: SocketAddr,
    clients: Arc<Mutex<BTreeSet<SocketAddr>>>,
    task: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Server {
    async fn start(address: &str, name: &'static str) -> Self {
        let socket = UdpSocket::bind(address).await.unwrap();
        let address = socket.local_addr().unwrap();
        let clients: Arc<Mutex<BTreeSet<SocketAddr>>> = Arc::default();
        let known = clients.clone();
        let task = tokio::spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            loop {
                let Ok((count, client)) = socket.recv_from(&mut buffer).await else {
                    continue;
                };
                known.lock().insert(client);
                let response = [name.as_bytes(), &buffer[..count]].concat();
                let _ = socket.send_to(&response, client).await;
            }
        });
        Self {
            address,
            clients,
            task,
        }
    }

    async fn named(name: &'static str) -> Self {
        Self::start("127.0.0.1:0", name).await
    }

    /// The number of distinct sockets that have sent to it.
    fn clients(&self) -> usize {
        self.clients.lock().len()
    }
}

fn config(listener: &str, cluster: &str, endpoints: &[SocketAddr]) -> String {
    let endpoints: Vec<String> = endpoints.iter().map(|e| format!("\"{e}\"")).collect();
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: udp\nto: dns\n{listener}\n\
         ---\nkind: Cluster\nname: dns\nendpoints: [{}]\n{cluster}\n\
         ---\nkind: Defaults\nname: default\naccess_log: json\n",
        endpoints.join(", ")
    )
}

/// A client socket that is connected to the proxy.
async fn client(to: SocketAddr) -> UdpSocket {
    let own = if to.is_ipv4() {
        "127.0.0.1:0"
    } else {
        "[::1]:0"
    };
    let socket = UdpSocket::bind(own).await.unwrap();
    socket.connect(to).await.unwrap();
    socket
}

async fn receive(client: &UdpSocket) -> Vec<u8> {
    let mut buffer = vec![0; 1 << 16];
    let received = timeout(TIMEOUT, client.recv(&mut buffer)).await;
    let count = received.expect("a response in time").unwrap();
    buffer.truncate(count);
    buffer
}

async fn exchange(client: &UdpSocket, text: &str) -> String {
    client.send(text.as_bytes()).await.unwrap();
    String::from_utf8(receive(client).await).unwrap()
}

#[tokio::test]
async fn a_clients_datagrams_form_one_session() {
    let server = Server::named("a:").await;
    let proxy = TestProxy::start(&config("", "", &[server.address])).await;
    let edge = proxy.address("edge");
    let (first, other) = (client(edge).await, client(edge).await);
    for _ in 0..3 {
        assert_eq!(exchange(&first, "x").await, "a:x");
        assert_eq!(exchange(&other, "yy").await, "a:yy");
    }
    assert_eq!(exchange(&first, "").await, "a:");
    // Each client has its own upstream socket.
    assert_eq!(server.clients(), 2);
    // A datagram close to the maximum size.
    let large = vec![7; 60_000];
    first.send(&large).await.unwrap();
    assert_eq!(receive(&first).await.len(), large.len() + 2);

    proxy
        .wait_for_metric("http_downstream_cx_active", "", 2.0)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 2.0)
        .await;
    proxy
        .wait_for_metric("udp_downstream_sess_rx_datagrams_total", "\"edge\"", 8.0)
        .await;
    proxy
        .wait_for_metric("udp_downstream_sess_tx_datagrams_total", "", 8.0)
        .await;
    assert_eq!(
        proxy.metric("udp_downstream_sess_dropped_datagrams_total", ""),
        0.0
    );
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_idle_session_ends_and_the_next_datagram_starts_another() {
    let server = Server::named("").await;
    let idle_after = |time| config(&format!("idle_timeout: {time}"), "", &[server.address]);
    let mut proxy = TestProxy::start(&idle_after("1h")).await;
    let first = client(proxy.address("edge")).await;
    assert_eq!(exchange(&first, "first").await, "first");
    assert_eq!(exchange(&first, "second").await, "second");
    // During an exchange, a short timeout would race with the server's response.
    proxy.apply(&idle_after("100ms")).await;
    proxy
        .wait_for_metric("udp_downstream_sess_idle_timeout_total", "", 1.0)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_cx_active", "", 0.0)
        .await;
    proxy.apply(&idle_after("1h")).await;
    assert_eq!(exchange(&first, "third").await, "third");
    assert_eq!(server.clients(), 2);
    eventually("a line", || !proxy.log.lines().is_empty()).await;
    let line = &proxy.log.lines()[0];
    assert_eq!(
        (&line["protocol"], &line["flags"], &line["cluster"]),
        (&"UDP".into(), &"-".into(), &"dns".into())
    );
    assert_eq!(line["datagrams_received"], 2);
    assert_eq!(line["bytes_sent"], 11);
    assert_eq!(line["upstream"], server.address.to_string());
    assert_eq!(line["peer"], first.local_addr().unwrap().to_string());
}

#[tokio::test]
async fn the_connection_limit_applies_to_sessions() {
    let server = Server::named("").await;
    let limits = "limits: { connections: 1 }";
    let proxy = TestProxy::start(&config("", limits, &[server.address])).await;
    let edge = proxy.address("edge");
    let (first, other) = (client(edge).await, client(edge).await);
    assert_eq!(exchange(&first, "x").await, "x");
    other.send(b"y").await.unwrap();
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"UO\"", 1.0)
        .await;
    proxy
        .wait_for_metric("udp_downstream_sess_dropped_datagrams_total", "", 1.0)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_cx_overflow_total", "", 1.0)
        .await;
    // The existing session is unaffected.
    assert_eq!(exchange(&first, "z").await, "z");
    assert_eq!(server.clients(), 1);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_unreachable_endpoint_ends_the_session() {
    let server = Server::named("").await;
    let endpoints = [fresh_address(), server.address];
    let proxy = TestProxy::start(&config("", "balance: round_robin", &endpoints)).await;
    let first = client(proxy.address("edge")).await;
    // Either endpoint may be picked first. A datagram to the dead one is lost, and the next may go
    // elsewhere.
    let response = async {
        loop {
            first.send(b"x").await.unwrap();
            let mut buffer = [0; 16];
            let wait = Duration::from_millis(50);
            if let Ok(Ok(count)) = timeout(wait, first.recv(&mut buffer)).await {
                return buffer[..count].to_vec();
            }
        }
    };
    assert_eq!(timeout(TIMEOUT, response).await.unwrap(), b"x");
    // Without another endpoint, every session ends this way.
    let proxy = TestProxy::start(&config("", "", &endpoints[..1])).await;
    let first = client(proxy.address("edge")).await;
    first.send(b"x").await.unwrap();
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"UF\"", 1.0)
        .await;
    proxy
        .wait_for_metric("http_downstream_cx_active", "", 0.0)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_cx_connect_fail_total", "", 1.0)
        .await;
    eventually("a line", || proxy.log.lines().len() == 1).await;
    assert_eq!(proxy.log.lines()[0]["flags"], "UF");
}

#[tokio::test]
async fn new_endpoints_apply_only_to_new_sessions() {
    let (old, new) = (Server::named("old").await, Server::named("new").await);
    let mut proxy = TestProxy::start(&config("", "", &[old.address])).await;
    let edge = proxy.address("edge");
    let first = client(edge).await;
    assert_eq!(exchange(&first, "").await, "old");
    proxy.apply(&config("", "", &[new.address])).await;
    assert_eq!(exchange(&first, "").await, "old");
    let other = client(edge).await;
    assert_eq!(exchange(&other, "").await, "new");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_busy_session_drains_when_its_endpoint_or_route_is_removed() {
    let (old, new) = (Server::named("old").await, Server::named("new").await);
    let with = |cluster: &str, endpoint| {
        let text = config("", cluster, &[endpoint]);
        text.replace("access_log: json", "drain_timeout: 20ms")
    };
    let mut proxy = TestProxy::start(&with("", old.address)).await;
    let first = client(proxy.address("edge")).await;
    // A response may be lost when a session ends, like any datagram.
    let wait_for = async |name: &str| {
        let exchanging = async {
            let mut buffer = [0; 8];
            loop {
                first.send(b"").await.unwrap();
                let received = timeout(Duration::from_millis(100), first.recv(&mut buffer)).await;
                if received.is_ok_and(|count| &buffer[..count.unwrap()] == name.as_bytes()) {
                    break;
                }
                settle().await;
            }
        };
        timeout(TIMEOUT, exchanging).await.expect(name);
    };
    wait_for("old").await;
    // The endpoint is removed from the cluster.
    proxy.apply(&with("", new.address)).await;
    wait_for("new").await;
    // The listener routes to another cluster.
    let another = format!(
        "---\nkind: Cluster\nname: other\nendpoints: ['{}']\n",
        old.address
    );
    let moved = with("", new.address).replace("to: dns", "to: other") + &another;
    proxy.apply(&moved).await;
    wait_for("old").await;
}

#[tokio::test]
async fn a_listener_that_cannot_move_keeps_its_address() {
    let server = Server::named("a").await;
    let text = config("", "", &[server.address]);
    let mut proxy = TestProxy::start(&text).await;
    let edge = proxy.address("edge");
    let taken = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let desired = taken.local_addr().unwrap();
    let moved = text.replace("EDGE", &desired.to_string());
    let outcomes = proxy.apply(&moved).await;
    assert_eq!(outcomes[0].result, Err(BindError::InUse(desired)));
    assert_eq!(exchange(&client(edge).await, "").await, "a");
    drop(taken);
    assert_eq!(proxy.apply(&moved).await[0].result, Ok(desired));
    assert_eq!(exchange(&client(desired).await, "").await, "a");
}

#[tokio::test]
async fn draining_sessions_stay_with_their_workers() {
    let server = Server::named("").await;
    let options = ProxyOptions {
        workers: 8,
        ..ProxyOptions::default()
    };
    let text = config("", "", &[server.address]);
    let mut proxy = TestProxy::start_with(options, &text).await;
    let edge = proxy.address("edge");
    let clients = [client(edge).await, client(edge).await, client(edge).await];
    for client in &clients {
        assert_eq!(exchange(client, "x").await, "x");
    }
    proxy.apply("kind: Defaults\nname: default\n").await;
    for _ in 0..3 {
        for client in &clients {
            assert_eq!(exchange(client, "still").await, "still");
        }
    }
    assert_eq!(server.clients(), 3);
}

#[tokio::test]
async fn a_client_address_hashes_to_the_same_endpoint() {
    let (a, b) = (Server::named("a").await, Server::named("b").await);
    let proxy = TestProxy::start(&config("", "balance: ip_hash", &[a.address, b.address])).await;
    let edge = proxy.address("edge");
    let first = exchange(&client(edge).await, "").await;
    for _ in 0..10 {
        assert_eq!(exchange(&client(edge).await, "").await, first);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_draining_listener_serves_only_existing_sessions() {
    let server = Server::named("").await;
    let text = config("", "", &[server.address]);
    let mut proxy = TestProxy::start(&text).await;
    let edge = proxy.address("edge");
    let first = client(edge).await;
    assert_eq!(exchange(&first, "x").await, "x");
    proxy.apply("kind: Defaults\nname: default\n").await;
    assert_eq!(exchange(&first, "still").await, "still");
    client(edge).await.send(b"new").await.unwrap();
    // The address can be bound again immediately, with new sessions.
    let outcomes = proxy.apply(&text).await;
    assert_eq!(outcomes[0].result, Ok(edge));
    assert_eq!(exchange(&first, "again").await, "again");
    assert_eq!(server.clients(), 2);

    // The drain deadline ends a busy session.
    proxy
        .apply("kind: Defaults\nname: default\ndrain_timeout: 50ms\n")
        .await;
    let closed = async {
        // Once the port is closed, the send fails with an ICMP error.
        while first.send(b"x").await.is_ok() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, closed).await.expect("the port to close");
}

/// A session holds the listener's socket, and which of the two is dropped first depends on
/// scheduling.
#[tokio::test]
async fn a_draining_listener_can_always_be_rebound_immediately() {
    let server = Server::named("").await;
    let text = config("", "", &[server.address]);
    let mut proxy = TestProxy::start(&text).await;
    let edge = proxy.address("edge");
    let first = client(edge).await;
    for _ in 0..1000 {
        assert_eq!(exchange(&first, "x").await, "x");
        proxy.apply("kind: Defaults\nname: default\n").await;
        assert_eq!(exchange(&first, "still").await, "still");
        client(edge).await.send(b"new").await.unwrap();
        assert_eq!(proxy.apply(&text).await[0].result, Ok(edge));
    }
}

#[tokio::test]
async fn tcp_and_udp_listeners_can_share_a_port() {
    let server = Server::named("udp:").await;
    let backend = Backend::http(|_| ok("tcp")).await;
    let both = format!(
        "{}---\nkind: Listener\nname: web\nbind: \"EDGE\"\nprotocol: tcp\nto: web\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"{}\"]\n",
        config("", "", &[server.address]),
        backend.address
    );
    let mut proxy = TestProxy::start(&both).await;
    let edge = proxy.address("edge");
    assert_eq!(proxy.address("web"), edge);
    assert_eq!(exchange(&client(edge).await, "x").await, "udp:x");
    assert_eq!(proxy.get("/").await.text(), "tcp");
    // The two listeners can swap protocols.
    let swapped = both
        .replace("protocol: udp", "protocol: none")
        .replace("protocol: tcp", "protocol: udp")
        .replace("protocol: none", "protocol: tcp")
        .replace("to: web", "to: other")
        .replace("to: dns", "to: web")
        .replace("to: other", "to: dns");
    let outcomes = proxy.apply(&swapped).await;
    assert!(
        outcomes.iter().all(|first| first.result == Ok(edge)),
        "{outcomes:?}"
    );
    assert_eq!(exchange(&client(edge).await, "x").await, "udp:x");
    assert_eq!(proxy.get("/").await.text(), "tcp");
}

#[tokio::test]
async fn ipv6_on_both_sides() {
    let server = Server::start("[::1]:0", "six:").await;
    let free = UdpSocket::bind("[::1]:0").await.unwrap();
    let edge = free.local_addr().unwrap();
    drop(free);
    let text = config("", "", &[server.address]).replace("EDGE", &edge.to_string());
    let proxy = TestProxy::start(&text).await;
    assert_eq!(
        exchange(&client(proxy.address("edge")).await, "x").await,
        "six:x"
    );
}

#[tokio::test]
async fn a_wildcard_listener_responds_from_the_destination_address() {
    let server = Server::named("a:").await;
    let port = std::net::UdpSocket::bind("[::]:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let four = config("", "", &[server.address]).replace("EDGE", &format!("0.0.0.0:{port}"));
    let six =
        format!("---\nkind: Listener\nname: six\nbind: \"[::]:{port}\"\nprotocol: udp\nto: dns\n");
    let _proxy = TestProxy::start(&(four + &six)).await;
    // One socket sends to several addresses, each of which is a separate session.
    let client = client(([127, 0, 0, 1], port).into()).await;
    for last in [1, 2, 3, 2] {
        let destination = SocketAddr::from(([127, 0, 0, last], port));
        client.connect(destination).await.unwrap();
        assert_eq!(exchange(&client, "x").await, "a:x", "{destination}");
    }
    assert_eq!(server.clients(), 3);
    let client = self::client((std::net::Ipv6Addr::LOCALHOST, port).into()).await;
    assert_eq!(exchange(&client, "6").await, "a:6");
}

/// Sends a datagram, and returns the reply that has arrived a second later.
async fn query(client: &UdpSocket) -> Option<String> {
    client.send(b"").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let mut buffer = [0; 8];
    let count = client.try_recv(&mut buffer).ok()?;
    Some(String::from_utf8(buffer[..count].to_vec()).unwrap())
}

fn endpoint_errors(proxy: &TestProxy) -> u64 {
    let endpoints = proxy.server.metrics().counters().endpoints;
    endpoints.iter().map(|endpoint| endpoint.errors).sum()
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_silent_endpoint_fails_where_others_reply() {
    let server = Server::named("a").await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let endpoints = [server.address, silent.local_addr().unwrap()];
    for (listener, outlier) in [
        ("", ""),
        ("", "outlier: {}"),
        ("idle_timeout: 1s", "outlier: {}"),
    ] {
        let cluster = format!("balance: round_robin\n{outlier}");
        let proxy = TestProxy::start(&config(listener, &cluster, &endpoints)).await;
        let mut clients = Vec::new();
        for _ in 0..30 {
            clients.push(client(proxy.address("edge")).await);
            query(clients.last().unwrap()).await;
        }
        let ejection = proxy.server.ejection("default/dns", endpoints[1]);
        assert_eq!(ejection.is_some(), !outlier.is_empty(), "{listener}");
        assert!(endpoint_errors(&proxy) >= 5);
        let metrics = proxy.server.metrics();
        assert!(metrics.counters().total.errors >= 5);
        assert_eq!(
            metrics.symptoms(Vec::new()).clusters["default/dns"].healthy,
            1
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_client_with_a_fixed_port_leaves_an_endpoint_that_falls_silent() {
    let standby = Server::named("standby").await;
    let first = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let yaml = config(
        "",
        "outlier: {}",
        &[first.local_addr().unwrap(), standby.address],
    );
    let entry = format!("{{ address: '{}', priority: 1 }}", standby.address);
    let proxy = TestProxy::start(&yaml.replace(&format!("\"{}\"", standby.address), &entry)).await;
    let fixed = client(proxy.address("edge")).await;
    for _ in 0..5 {
        fixed.send(b"").await.unwrap();
        let (_, session) = first.recv_from(&mut [0; 8]).await.unwrap();
        first.send_to(b"first", session).await.unwrap();
        assert_eq!(receive(&fixed).await, b"first");
    }
    let moved = async { while query(&fixed).await.as_deref() != Some("standby") {} };
    timeout(6 * TIMEOUT, moved)
        .await
        .expect("a reply from the standby");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_one_way_protocol_never_fails() {
    let one = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let other = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let endpoints = [one.local_addr().unwrap(), other.local_addr().unwrap()];
    let proxy = TestProxy::start(&config("", "outlier: { consecutive_5xx: 1 }", &endpoints)).await;
    let fixed = client(proxy.address("edge")).await;
    for _ in 0..20 {
        query(&fixed).await;
        query(&client(proxy.address("edge")).await).await;
    }
    assert_eq!(proxy.outliers_detected(), 0.0);
    assert_eq!(endpoint_errors(&proxy), 0);
}
