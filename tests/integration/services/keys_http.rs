//! A service's keys over plain HTTP, and how its node fails over.
//!
//! The system checks `client-survival` and `rolling-upgrade` cover isolated and older servers.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{
    Caller, Connection, Node, Response, SecureMesh, WAIT_TIMEOUT, real_timeouts, until, until_some,
};

const SERVICE: &str = "{kind: Service, name: shop, keys: true, nodes: all}";
const PREFIX: &str = "/skein/keys/default/shop";

/// A connection of the service `shop` to its node.
struct Keys {
    address: SocketAddr,
    connection: Connection,
    _caller: Caller,
}

impl Keys {
    fn open(node: &Node) -> Self {
        let mut address = node.service_proxy();
        address.set_port(address.port() - 1);
        let caller = node.connect_as("shop", address);
        let connection = caller.http();
        caller.stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Self {
            address,
            connection,
            _caller: caller,
        }
    }

    /// `headers` are complete lines, and may replace `host`.
    fn send(&mut self, method: &str, path: &str, headers: &str, body: &str) -> &mut Self {
        let mut head = format!("{method} /v1/keys/{PREFIX}{path} HTTP/1.1\r\n{headers}");
        if !headers.contains("host:") {
            head = format!("{head}host: {}\r\n", self.address);
        }
        let request = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
        self.connection.send(request.as_bytes()).unwrap();
        self
    }

    #[track_caller]
    fn expect(&mut self, status: u16) -> Response {
        let response = self.connection.read_response().unwrap();
        assert_eq!(response.status, status, "{response:?}");
        response
    }

    fn get(&mut self, path: &str) -> &mut Self {
        self.send("GET", path, "", "")
    }

    fn put(&mut self, path: &str, value: &str) -> &mut Self {
        self.send("PUT", path, "", value)
    }

    fn get_unless(&mut self, path: &str, known: &Response) -> &mut Self {
        let condition = format!("if-none-match: {}\r\n", known.header("etag").unwrap());
        self.send("GET", path, &condition, "")
    }
}

fn json_of(response: &Response) -> Value {
    serde_json::from_str(&response.body).unwrap()
}

/// Three servers, and then an agent.
fn mesh_with_agent(flags: &[&str]) -> SecureMesh {
    real_timeouts();
    let mut mesh = SecureMesh::for_services_with(3, &[], flags);
    mesh.add_agent(&[]);
    mesh.apply(SERVICE);
    mesh
}

/// How often the key has been written. The mesh's own commands could choose a frozen server.
fn version(agent: &Node, path: &str) -> Value {
    let key = format!("{PREFIX}{path}");
    let mut get = agent.run(&[
        "shop",
        "--",
        env!("CARGO_BIN_EXE_skein"),
        "get",
        &key,
        "-o=json",
    ]);
    let output = until_some("the key is read", || {
        get.output().ok().filter(|it| it.status.success())
    });
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["rows"][0]["version"].take()
}

#[test]
fn a_service_uses_its_keys_over_http_and_a_web_page_cannot() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(SERVICE);
    let node = &mesh.nodes[0];
    let mut keys = Keys::open(node);
    let mut printenv = node.run(&["shop", "--", "printenv", "SKEIN_KEYS_URL"]);
    let url = String::from_utf8(printenv.output().unwrap().stdout).unwrap();
    assert_eq!(url, format!("http://{}/v1/service\n", keys.address));

    keys.put("/db/host", "db1").expect(204);
    assert_eq!(keys.get("/db/host").expect(200).body, "db1");
    let all = keys.get("/").expect(200);
    keys.get_unless("/?wait=10ms", &all).expect(304);
    for (headers, status) in [
        ("host: rebound.example\r\n", 403),
        ("origin: http://page.example\r\n", 403),
        ("sec-fetch-site: cross-site\r\n", 403),
        ("skein-write-id: 1-1-settle\r\n", 400),
    ] {
        for method in ["GET", "DELETE"] {
            let refusal = keys.send(method, "/db/host", headers, "").expect(status);
            assert!(json_of(&refusal)["remedy"].is_string(), "{refusal:?}");
        }
    }
    keys.send("DELETE", "/db/host", "if-match: \"0\"\r\n", "")
        .expect(412);
    keys.send("DELETE", "/", "", "").expect(405);
    let missing = keys.get("/none").expect(404);
    keys.get_unless("/none?wait=10ms", &missing).expect(304);
    keys.get("/?wait=soon").expect(400);
    keys.get("2/").expect(403);
    keys.put("2/a", "1").expect(403);
    // Node's `fetch` sends this header.
    let all = keys.send("GET", "/", "sec-fetch-mode: cors\r\n", "");
    let all = all.expect(200);
    assert_eq!(json_of(&all), json!({ "db": { "host": "db1" } }));

    keys.get_unless("/?wait=10m", &all);
    mesh.apply("{kind: Service, name: shop}");
    mesh.skein(&["put", &format!("{PREFIX}/password"), "new"])
        .ok();
    assert!(keys.expect(403).body.contains("keys: true"));
    keys.put("/db/host", "db2").expect(403);
}

#[test]
fn a_repeated_read_needs_no_body_from_the_server_and_is_never_stale() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(SERVICE);
    let node = &mesh.nodes[0];
    let mut keys = Keys::open(node);
    let bodies = || node.metric("skein_store_http_reads_total{status=\"200\"}");
    for workers in ["1", "2", "1"] {
        mesh.skein(&["put", &format!("{PREFIX}/workers"), workers])
            .ok();
        let (before, first) = (bodies(), keys.get("/").expect(200));
        assert_eq!(json_of(&first), json!({ "workers": workers }));
        // None of these may wait, because the client lacks the document.
        for (query, headers) in [
            ("", ""),
            ("?wait=10m", ""),
            ("?wait=10m", "if-none-match: \"other\"\r\n"),
        ] {
            let again = keys
                .send("GET", &format!("/{query}"), headers, "")
                .expect(200);
            assert_eq!(
                (&again.body, again.header("etag")),
                (&first.body, first.header("etag"))
            );
        }
        assert!(bodies() - before < 2.0);
    }

    // The node's own config still allows the read, so only the server can refuse it.
    let role = "skein-service/default/shop";
    mesh.skein(&[
        "role",
        "revoke-permission",
        role,
        &format!("{PREFIX}/"),
        "--prefix",
    ])
    .ok();
    for path in ["/", "/?stale=true", "/workers"] {
        assert_eq!(keys.get(path).expect(403).header("etag"), None);
    }
}

/// Runs `fault` while the service waits for a change and keeps writing. No request may fail.
fn survive(mesh: &mut SecureMesh, name: &str, fault: impl FnOnce(&mut SecureMesh)) {
    let [mut waiter, mut writer] = [(); 2].map(|()| Keys::open(&mesh.nodes[3]));
    let (config, counter) = (format!("/{name}/config"), format!("/{name}/counter"));
    let missing = waiter.get(&config).expect(404);
    waiter.get_unless(&format!("{config}?wait=10m"), &missing);
    let (writes, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let writing = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                writer.put(&counter, "").expect(204);
                writes.fetch_add(1, Ordering::Relaxed);
            }
            writer.put(&config, "changed").expect(204);
        });
        let wait_for_writes = || {
            let goal = writes.load(Ordering::Relaxed) + 3;
            until("writes succeed", || {
                writing.is_finished() || writes.load(Ordering::Relaxed) >= goal
            });
        };
        wait_for_writes();
        fault(mesh);
        wait_for_writes();
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(waiter.expect(200).body, "changed");
    assert_eq!(version(&mesh.nodes[3], &counter), writes.into_inner());
}

fn wait_for_quorum(server: &Node) {
    until("the server has a quorum", || {
        server.metric("skein_raft_has_quorum") > 0.0
    });
}

#[test]
fn a_service_uses_its_keys_through_outages_of_the_servers() {
    let mut mesh = mesh_with_agent(&[]);
    without_a_quorum_a_service_gets_only_marked_reads(&mut mesh);
    a_services_waits_and_writes_survive_dead_and_silent_servers(&mut mesh);
}

fn a_services_waits_and_writes_survive_dead_and_silent_servers(mesh: &mut SecureMesh) {
    // The agent uses one of them.
    for index in 0..3 {
        survive(mesh, &format!("killed{index}"), |mesh| {
            mesh.nodes[index].kill();
        });
        mesh.nodes[index].start();
        wait_for_quorum(&mesh.nodes[index]);
    }
    for index in 0..3 {
        survive(mesh, &format!("frozen{index}"), |mesh| {
            mesh.nodes[index].signal(Signal::STOP);
        });
        mesh.nodes[index].signal(Signal::CONT);
        wait_for_quorum(&mesh.nodes[index]);
    }
}

/// The service must have no keys yet.
fn without_a_quorum_a_service_gets_only_marked_reads(mesh: &mut SecureMesh) {
    let [mut keys, mut strict, mut writer] = [(); 3].map(|()| Keys::open(&mesh.nodes[3]));
    keys.put("/workers", "4").expect(204);
    let fresh = keys.get("/?stale=true").expect(200);
    assert_eq!(fresh.header("skein-stale"), None);
    // A linearizable read waits until this server has the key.
    mesh.nodes[0]
        .skein(&["get", &format!("{PREFIX}/workers")])
        .ok();
    strict.get_unless("/?wait=10m", &fresh);
    mesh.nodes[1].kill();
    mesh.nodes[2].kill();
    until("the quorum is lost", || {
        mesh.nodes[0].metric("skein_raft_has_quorum") < 1.0
    });

    writer.put("/refused", "1");
    let stale = keys.get("/?stale=true").expect(200);
    assert_eq!(stale.header("skein-stale"), Some("true"));
    assert_eq!(json_of(&stale), json!({ "workers": "4" }));
    let unchanged = keys.get_unless("/?stale=true&wait=10ms", &stale);
    assert_eq!(unchanged.expect(304).header("skein-stale"), Some("true"));
    keys.get_unless("/?stale=true&wait=10m", &stale);
    assert!(strict.expect(503).body.contains("quorum"));
    assert_eq!(writer.expect(503).header("skein-proposed"), Some("no"));

    mesh.nodes[1].start();
    wait_for_quorum(&mesh.nodes[1]);
    writer.put("/workers", "5").expect(204);
    assert_eq!(json_of(&keys.expect(200)), json!({ "workers": "5" }));
    mesh.nodes[2].start();
    wait_for_quorum(&mesh.nodes[2]);
}

/// Freezes the followers, and kills the leader once it has proposed a write of `/a`. Returns it.
fn lose_response(mesh: &mut SecureMesh, keys: &mut Keys) -> usize {
    let leader = mesh.leader();
    signal_followers(mesh, leader, Signal::STOP);
    let logged = |node: &Node| node.metric("skein_raft_last_log_index");
    let before = logged(&mesh.nodes[leader]);
    // The check of the Service's document would wait for the followers before the proposal.
    keys.send("PUT", "/a", "skein-force: true\r\n", "lost");
    until("the write is proposed", || {
        logged(&mesh.nodes[leader]) > before
    });
    mesh.nodes[leader].kill();
    leader
}

fn signal_followers(mesh: &SecureMesh, leader: usize, signal: Signal) {
    for offset in [1, 2] {
        mesh.nodes[(leader + offset) % 3].signal(signal);
    }
}

#[test]
fn a_services_lost_write_is_settled_or_reported_as_unknown() {
    // The leader must still count its frozen followers when the write arrives.
    let mut mesh = mesh_with_agent(&["--election-timeout=5s"]);
    let mut keys = Keys::open(&mesh.nodes[3]);
    keys.put("/a", "first").expect(204);
    // The followers find the write in their sockets, so a mere repetition would be a second one.
    let leader = lose_response(&mut mesh, &mut keys);
    signal_followers(&mesh, leader, Signal::CONT);
    let response = keys.connection.read_response().unwrap();
    let version = version(&mesh.nodes[3], "/a").as_u64();
    // On a busy machine, the election can outlast the request.
    assert!(
        matches!(
            (response.status, version),
            (204, Some(2)) | (504, Some(1 | 2))
        ),
        "version {version:?} after {response:?}"
    );

    mesh.nodes[leader].start();
    wait_for_quorum(&mesh.nodes[leader]);
    lose_response(&mut mesh, &mut keys);
    let unknown = keys.expect(504);
    assert_eq!(unknown.header("skein-proposed"), Some("unknown"));
    assert!(unknown.body.contains("outcome is unknown"), "{unknown:?}");
}

#[test]
fn a_write_that_gets_403_when_its_service_loses_its_keys_was_not_applied() {
    let mesh = SecureMesh::for_services(1);
    for round in 0..5 {
        mesh.apply(SERVICE);
        let written = &AtomicU64::new(0);
        let write_until_refused = |writer: usize, mut keys: Keys| {
            for count in 0.. {
                let path = format!("/{round}/{writer}/{count}");
                match keys.put(&path, "1").connection.read_response().unwrap() {
                    response if response.status == 204 => written.fetch_add(1, Ordering::Relaxed),
                    response => return (path, response.status),
                };
            }
            unreachable!()
        };
        let writers = Vec::from_iter((0..4).map(|_| Keys::open(&mesh.nodes[0])));
        thread::scope(|scope| {
            let start = |(writer, keys)| scope.spawn(move || write_until_refused(writer, keys));
            let writers = Vec::from_iter(writers.into_iter().enumerate().map(start));
            until("writes succeed", || written.load(Ordering::Relaxed) > 20);
            mesh.apply("{kind: Service, name: shop, nodes: all}");
            for writer in writers {
                let (path, status) = writer.join().unwrap();
                if status != 504 {
                    assert_eq!(status, 403);
                    mesh.skein(&["get", &format!("{PREFIX}{path}")]).exits(4);
                }
            }
        });
    }
}
