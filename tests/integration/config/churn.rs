//! Traffic under continuous churn: config changes many times a second, certificate renewals,
//! listener moves and node restarts.
//!
//! It runs for a few seconds by default; `SKEIN_CHANGE_SECONDS=300` sets the duration.

mod certificate;
mod listener_move;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rcgen::SanType;
use serde_json::{Value, json};
use store_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
use store_client::{Client, ClientOptions};

use crate::harness::{Authority, Connection, Mesh, Pair, Traffic, Upstream, real_timeouts};
use certificate::wait_for_certificate;
use listener_move::Mover;

/// The target rate of config changes.
const CHANGES_PER_SECOND: u32 = 100;
/// Concurrent writers; each waits for its change to commit.
const WRITERS: u32 = 4;
/// The default duration.
const SECONDS: u64 = 6;
/// Duration of a slow request, which must survive a listener move.
const SLOW: Duration = Duration::from_millis(300);
/// The ports between which a listener moves.
const MOVES: [u16; 2] = [8081, 8082];

#[test]
fn no_request_fails_under_config_churn() {
    real_timeouts();
    let requested = std::env::var("SKEIN_CHANGE_SECONDS").ok();
    let requested = requested.map(|text| text.parse().expect("SKEIN_CHANGE_SECONDS is a number"));
    let seconds = requested.unwrap_or(SECONDS);
    let duration = Duration::from_secs(seconds);
    let mut mesh = Mesh::start(3);
    let start = |name, last| Upstream::start(name, (mesh.subnet.ip(last), 8000));
    let upstreams = [start("one", 101), start("two", 102)];
    let long_lived = LongLivedUpstream::start((mesh.subnet.ip(103), 8000).into());
    let ca = Authority::new(mesh.dir.path(), "ca");
    let pair = issue(&ca, "serving");
    let topology = Topology {
        upstreams: upstreams.each_ref().map(|upstream| upstream.address),
        long_lived: long_lived.address,
        // These routes have no retries, so they use only the nodes that are not restarted.
        secure: [&mesh.addresses(8443)[..2], &mesh.addresses(8444)[..2]].concat(),
        pair: pair.clone(),
        ca: ca.ca().to_owned(),
    };
    mesh.apply(&[topology.yaml(), pair.secret("serving")].join("\n---\n"));

    let stable = mesh.addresses(8080)[..2].to_vec();
    let plain = Traffic::start(&stable, "plain.test");
    let over_tls = Traffic::start(&stable, "secure.test");
    let http2 = Traffic::start_http2(&stable, "plain.test");
    let restarting = mesh.nodes[2].address(8080);
    let restarting_traffic = Traffic::start_at_restarting_node(restarting, "plain.test");
    let mut sessions: Vec<_> = stable.iter().copied().map(Session::websocket).collect();
    sessions.extend(mesh.addresses(9000)[..2].iter().copied().map(Session::tcp));
    let long: Vec<_> = stable.iter().copied().map(long_response).collect();

    let changes = Changes::start(&mesh, topology);
    let mover = Mover::start(&mesh, Arc::clone(&changes.stop));
    let deadline = Instant::now() + duration;
    let mut rounds = 0;
    while Instant::now() < deadline || rounds == 0 {
        let next = format!("next-{rounds}");
        renew(&mesh, &issue(&ca, &next), &pair);
        stop_gracefully(&mut mesh, restarting);
        plain.wait_for(50);
        mesh.nodes[2].start();
        restarting_traffic
            .iter()
            .for_each(|traffic| traffic.wait_for(50));
        over_tls.wait_for(50);
        sessions.iter_mut().for_each(Session::assert_echoes);
        wait_for_certificate(&mesh, &ca, &next);
        rounds += 1;
    }
    let (moves, at_ports) = mover.stop();
    let made = changes.stop();
    long_lived.finish.store(true, Ordering::Relaxed);
    let served: Vec<_> = [plain, over_tls, http2]
        .into_iter()
        .chain(restarting_traffic)
        .map(|traffic| traffic.stop_without_failures().by)
        .collect();
    sessions.iter_mut().for_each(Session::assert_echoes);
    for reader in long {
        reader.join().expect("the long response is complete");
    }
    println!(
        "{seconds} s: {made} changes, {moves} listener moves (responses per port: {at_ports:?}), \
         {rounds} node restarts; responses over plaintext, TLS, HTTP/2, and from the restarted \
         node (the last two): {served:?}"
    );
    assert!(
        made as u64 > min_changes(requested) && moves > 1,
        "{made} changes, {moves} moves"
    );
    mesh.wait_synced();
    assert_sessions_close_with_their_listener(&mesh, sessions);
}

/// An explicitly requested long run must reach the target rate; the default run may share its
/// machine.
fn min_changes(requested: Option<u64>) -> u64 {
    requested.map_or(10, |seconds| {
        seconds * u64::from(CHANGES_PER_SECOND) * 99 / 100
    })
}

/// Stops the third node gracefully, and checks that it finishes a request in flight.
fn stop_gracefully(mesh: &mut Mesh, address: SocketAddr) {
    let mut in_flight = slow_request(address);
    assert!(mesh.nodes[2].stop().success(), "the node stops cleanly");
    let response = in_flight.read_response().expect("a response");
    assert_eq!(response.status, 200, "{response:?}");
}

/// Replaces the certificate and key of both listeners that serve `secure.test`.
fn renew(mesh: &Mesh, next: &Pair, serving: &Pair) {
    mesh.try_apply(&next.secret("serving"), &[]).ok();
    next.replace(serving);
}

/// Deleting a listener closes its sessions after the drain timeout.
fn assert_sessions_close_with_their_listener(mesh: &Mesh, sessions: Vec<Session>) {
    mesh.apply("kind: Defaults\ndrain_timeout: 100ms\n");
    for (kind, name) in [
        ("VirtualHost", "outer"),
        ("VirtualHost", "through"),
        ("Listener", "raw"),
        ("Listener", "web"),
    ] {
        mesh.skein(&["config", "delete", kind, name]).ok();
    }
    for session in sessions {
        session.assert_closed();
    }
}

fn issue(ca: &Authority, name: &str) -> Pair {
    ca.issue_with(name, &[], |parameters| {
        let name = "secure.test".try_into().expect("a name");
        parameters.subject_alt_names = vec![SanType::DnsName(name)];
    })
}

fn client(endpoints: &str) -> Client {
    let options = ClientOptions {
        deadline: Duration::from_secs(20),
        ..ClientOptions::default()
    };
    let endpoints: Vec<String> = endpoints.split(',').map(str::to_owned).collect();
    Client::new(&endpoints, options).expect("valid endpoints")
}

/// The addresses and certificates that the config refers to.
struct Topology {
    upstreams: [SocketAddr; 2],
    long_lived: SocketAddr,
    secure: Vec<SocketAddr>,
    pair: Pair,
    ca: String,
}

impl Topology {
    fn yaml(&self) -> String {
        let all = [
            json!({"kind": "Listener", "name": "web", "bind": ":8080", "protocol": "http"}),
            self.moving(0),
            json!({"kind": "Listener", "name": "raw", "bind": ":9000", "protocol": "tcp", "to": "far"}),
            json!({
                "kind": "Listener", "name": "secure", "bind": ":8443", "protocol": "http",
                "tls": {"certificates": [
                    {"certificate_chain": self.pair.cert, "private_key": self.pair.key}
                ]}
            }),
            json!({
                "kind": "Listener", "name": "sealed", "bind": ":8444", "protocol": "http",
                "tls": {"certificates": ["serving"]}
            }),
            self.host(0, "all"),
            json!({
                "kind": "VirtualHost", "name": "through", "domains": ["secure.test"],
                "listeners": ["web"],
                // No retries, which would hide failures caused by a certificate change.
                "routes": [{"to": "secure", "retry": {"times": 0}}]
            }),
            json!({
                "kind": "VirtualHost", "name": "inner", "domains": ["*"],
                "listeners": ["secure", "sealed"],
                "routes": [{"to": "all"}]
            }),
            self.all(0, "all"),
            json!({"kind": "Cluster", "name": "far", "endpoints": [self.long_lived.to_string()]}),
            json!({
                "kind": "Cluster", "name": "secure",
                "endpoints": self.secure.iter().map(ToString::to_string).collect::<Vec<_>>(),
                "tls": {"trusted_ca": self.ca, "sni": "secure.test"}
            }),
        ];
        let texts: Vec<String> = all.iter().map(ToString::to_string).collect();
        texts.join("\n---\n")
    }

    fn moving(&self, index: usize) -> Value {
        let bind = format!(":{}", MOVES[index % 2]);
        json!({"kind": "Listener", "name": "moves", "bind": bind, "protocol": "http"})
    }

    fn host(&self, index: u32, to: &str) -> Value {
        let timeout = format!("{}s", 30 + index % 7);
        json!({
            "kind": "VirtualHost", "name": "outer", "domains": ["*"], "listeners": ["web", "moves"],
            "routes": [
                {"match": {"path": "/socket"}, "to": "far", "upgrades": ["websocket"]},
                {"match": {"path_prefix": "/far"}, "to": "far", "timeout": "0s"},
                {"to": to, "timeout": timeout, "retry": {"times": 0}}
            ]
        })
    }

    /// A cluster of all upstreams.
    fn all(&self, index: u32, name: &str) -> Value {
        let weights = [1 + index % 3, 1 + index % 2];
        let endpoints = self.upstreams.iter().zip(weights);
        let endpoints: Vec<Value> = endpoints
            .map(|(address, weight)| json!({"address": address.to_string(), "weight": weight}))
            .collect();
        json!({"kind": "Cluster", "name": name, "endpoints": endpoints})
    }

    /// Returns the writer's change with this sequence number: a key, and a value or a deletion.
    fn change(&self, writer: u32, index: u32) -> (String, Option<Value>) {
        let written = |value: Value| {
            let text = |field: &str| value[field].as_str().expect("text").to_owned();
            (key(&text("kind"), &text("name")), Some(value))
        };
        // A cluster is created, receives all traffic of a virtual host, and is deleted.
        let extra = format!("extra{writer}-{}", index / 7 % 6);
        match index % 7 {
            0 => written(self.all(index, &extra)),
            1 => written(self.host(index, &extra)),
            2 => written(self.all(index, "all")),
            3 => written(self.host(index, "all")),
            4 => (key("Cluster", &extra), None),
            5 => written(json!({
                "kind": "Listener", "name": "web", "bind": ":8080", "protocol": "http",
                "headers": {"response": {"set": {"x-change": index.to_string()}}}
            })),
            _ => written(json!({
                "kind": "Cluster", "name": "far", "endpoints": [self.long_lived.to_string()],
                "limits": {"connections": 1000 + index % 5}
            })),
        }
    }
}

fn key(kind: &str, name: &str) -> String {
    format!("/skein/config/default/{kind}/{name}")
}

fn put(value: &Value) -> PutRequest {
    let mut value = value.clone();
    value["schema"] = 1.into();
    value["namespace"] = "default".into();
    let text = |field: &str| value[field].as_str().expect("text");
    PutRequest {
        key: key(text("kind"), text("name")).into(),
        value: value.to_string().into(),
        ..Default::default()
    }
}

/// A background thread that changes the config continuously.
struct Changes {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Changes {
    fn start(mesh: &Mesh, topology: Topology) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let endpoints = mesh.endpoints();
        let thread = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || change(&endpoints, &topology, &stop)
        });
        Self { stop, thread }
    }

    /// Stops the thread and returns the number of changes.
    fn stop(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("no change fails")
    }
}

#[tokio::main(flavor = "current_thread")]
async fn change(endpoints: &str, topology: &Topology, stop: &AtomicBool) -> usize {
    let client = client(endpoints);
    let writers = (0..WRITERS).map(|writer| write(&client, topology, writer, stop));
    join_all(writers).await.into_iter().sum()
}

async fn write(client: &Client, topology: &Topology, writer: u32, stop: &AtomicBool) -> usize {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) * WRITERS / CHANGES_PER_SECOND);
    let mut made = 0;
    for index in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        ticks.tick().await;
        let (key, value) = topology.change(writer, index);
        match value {
            Some(value) => drop(client.put(put(&value)).await.expect("the write succeeds")),
            None => {
                let request = DeleteRangeRequest {
                    key: key.into(),
                    ..Default::default()
                };
                drop(
                    client
                        .delete_range(request)
                        .await
                        .expect("the delete succeeds"),
                );
            }
        }
        made += 1;
    }
    made
}

/// Sends a request whose response takes [`SLOW`].
fn slow_request(to: SocketAddr) -> Connection {
    let mut connection = Connection::open(to).expect("connected");
    let path = format!("/far/{}", SLOW.as_millis());
    let request = format!("GET {path} HTTP/1.1\r\nhost: any\r\n\r\n");
    connection.send(request.as_bytes()).expect("sent");
    connection
}

/// An upstream for long-lived traffic. It echoes upgraded and raw TCP connections, delays responses
/// on request, and streams one response until `finish` is set.
struct LongLivedUpstream {
    address: SocketAddr,
    finish: Arc<AtomicBool>,
}

impl LongLivedUpstream {
    fn start(address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).expect("the address is free");
        let finish = Arc::<AtomicBool>::default();
        std::thread::spawn({
            let finish = Arc::clone(&finish);
            move || {
                for stream in listener.incoming().flatten() {
                    let finish = Arc::clone(&finish);
                    // An error means that the client disconnected.
                    std::thread::spawn(move || drop(serve(stream, &finish)));
                }
            }
        });
        Self { address, finish }
    }
}

fn serve(mut stream: TcpStream, finish: &AtomicBool) -> std::io::Result<()> {
    loop {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            if stream.read(&mut byte)? == 0 {
                return Ok(());
            }
            head.push(byte[0]);
            if !b"GET ".starts_with(&head[..head.len().min(4)]) {
                stream.write_all(&head)?;
                return echo(stream);
            }
        }
        let head = String::from_utf8_lossy(&head).into_owned();
        let path = head.split(' ').nth(1).unwrap_or_default();
        match path.strip_prefix("/far/").map(str::parse) {
            Some(Ok(millis)) => {
                std::thread::sleep(Duration::from_millis(millis));
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")?;
            }
            Some(Err(_)) => {
                stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")?;
                while !finish.load(Ordering::Relaxed) {
                    stream.write_all(b"4\r\nmore\r\n")?;
                    std::thread::sleep(Duration::from_millis(50));
                }
                stream.write_all(b"0\r\n\r\n")?;
            }
            None => {
                stream.write_all(
                    b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\n\
                      upgrade: websocket\r\n\r\n",
                )?;
                return echo(stream);
            }
        }
    }
}

fn echo(mut stream: TcpStream) -> std::io::Result<()> {
    let mut bytes = [0; 1024];
    loop {
        let read = stream.read(&mut bytes)?;
        if read == 0 {
            return Ok(());
        }
        stream.write_all(&bytes[..read])?;
    }
}

/// A long-lived connection to an echo upstream.
struct Session {
    stream: TcpStream,
    sent: u32,
}

impl Session {
    fn tcp(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).expect("connected");
        stream
            .set_read_timeout(Some(Duration::from_secs(20)))
            .expect("set");
        Self { stream, sent: 0 }
    }

    fn websocket(address: SocketAddr) -> Self {
        let mut session = Self::tcp(address);
        let request = "GET /socket HTTP/1.1\r\nhost: any\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                   sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        session.stream.write_all(request.as_bytes()).expect("sent");
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            session.stream.read_exact(&mut byte).expect("a response");
            head.push(byte[0]);
        }
        let head = String::from_utf8_lossy(&head).into_owned();
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        session
    }

    /// Asserts that the connection is still open and loses no data.
    fn assert_echoes(&mut self) {
        self.sent += 1;
        let word = format!("word {:08}", self.sent);
        self.stream
            .write_all(word.as_bytes())
            .expect("the session is open");
        let mut back = vec![0; word.len()];
        self.stream
            .read_exact(&mut back)
            .expect("the session is open");
        assert_eq!(String::from_utf8_lossy(&back), word);
    }

    /// Asserts that the proxy closes the connection.
    fn assert_closed(mut self) {
        match self.stream.read(&mut [0; 16]) {
            Ok(0) => {}
            Ok(read) => panic!("{read} unexpected bytes"),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{error}"),
        }
    }
}

/// Reads a response that streams for the whole test, and checks that it ends properly.
fn long_response(address: SocketAddr) -> JoinHandle<()> {
    let mut stream = TcpStream::connect(address).expect("connected");
    stream
        .write_all(b"GET /far/long HTTP/1.1\r\nhost: any\r\nconnection: close\r\n\r\n")
        .expect("sent");
    std::thread::spawn(move || {
        let mut all = Vec::new();
        stream
            .read_to_end(&mut all)
            .expect("the response is complete");
        assert!(
            all.starts_with(b"HTTP/1.1 200 "),
            "{}",
            String::from_utf8_lossy(&all)
        );
        assert!(
            all.ends_with(b"\r\n0\r\n\r\n"),
            "the response was truncated"
        );
    })
}
