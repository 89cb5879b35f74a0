//! Which instances hold a service's keys, and how a node delivers them without the servers.

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{
    Caller, CommandOutput, Connection, Node, Response, SecureMesh, real_timeouts, until, until_some,
};

const SERVICE: &str = "{kind: Service, name: shop, keys: {prefix: shop/}, nodes: all}";
const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

/// A command of the service `shop`, which reads its document.
struct Reader {
    address: SocketAddr,
    connection: Connection,
    /// The tag that it sends.
    tag: Option<String>,
    _caller: Caller,
}

impl Reader {
    fn start(node: &Node) -> Self {
        let mut address = node.service_proxy();
        address.set_port(address.port() - 1);
        let caller = node.connect_as("shop", address);
        Self {
            address,
            connection: caller.http(),
            tag: None,
            _caller: caller,
        }
    }

    fn send(&mut self, query: &str) -> &mut Self {
        self.send_for("", query)
    }

    fn send_for(&mut self, key: &str, query: &str) -> &mut Self {
        let condition = self
            .tag
            .as_ref()
            .map(|it| format!("if-none-match: {it}\r\n"));
        let (host, condition) = (self.address, condition.unwrap_or_default());
        let request =
            format!("GET /v1/service/{key}?{query} HTTP/1.1\r\nhost: {host}\r\n{condition}\r\n");
        self.connection.send(request.as_bytes()).unwrap();
        self
    }

    #[track_caller]
    fn expect(&mut self, status: u16) -> Response {
        let response = self.connection.read_response().unwrap();
        assert_eq!(response.status, status, "{response:?}");
        response
    }

    /// Takes a document, and returns whether it is marked as stale.
    #[track_caller]
    fn expect_workers(&mut self, workers: &str) -> bool {
        let response = self.expect(200);
        let document: Value = serde_json::from_str(&response.body).unwrap();
        assert_eq!(document, json!({ "workers": workers }));
        self.tag = response.header("etag").map(str::to_owned);
        response.header("skein-stale").is_some()
    }
}

fn put(node: &Node, workers: &str) {
    until("the key is written", || {
        node.skein(&["put", "shop/workers", workers]).code == 0
    });
}

fn copy(node: &Node) -> PathBuf {
    node.data.join("keys/default.shop")
}

/// A node saves its config and a Service's certificate shortly after it has them.
fn wait_until_restartable(node: &Node) {
    let mentions = |file: &str| {
        std::fs::read(node.data.join(file))
            .is_ok_and(|it| String::from_utf8_lossy(&it).contains("shop/"))
    };
    until("the node has saved the Service", || {
        let certificates = std::fs::metadata(node.credentials().join("services.pem"));
        certificates.is_ok_and(|it| it.len() > 0)
            && ["last-known-good.json", "last-known-good.changes"]
                .into_iter()
                .any(mentions)
    });
}

fn rows(mesh: &SecureMesh) -> Vec<Value> {
    let shown = mesh.nodes[0]
        .skein(&["services", "shop", "-o=json"])
        .ok()
        .stdout;
    let mut view: Value = serde_json::from_str(&shown).unwrap();
    serde_json::from_value(view["services"][0]["keys"]["instances"].take()).unwrap()
}

/// Waits until the sorted states are these.
#[track_caller]
fn wait_for_states(mesh: &SecureMesh, expected: &[&str]) -> Vec<Value> {
    until_some(&format!("the instances are {expected:?}"), || {
        let mut rows = rows(mesh);
        rows.sort_by_key(|it| it["state"].to_string());
        rows.iter()
            .map(|it| &it["state"])
            .eq(expected)
            .then_some(rows)
    })
}

fn apply(mesh: &SecureMesh, workers: &str, wait: &str) -> CommandOutput {
    let mut file = tempfile::Builder::new().suffix(".yaml").tempfile().unwrap();
    write!(file, "workers: {workers}").unwrap();
    let path = file.path().to_str().unwrap();
    mesh.nodes[0].skein(&["kv", "apply", "-f", path, "--prefix", "shop/", wait])
}

#[test]
fn an_application_starts_on_a_rebooted_node_while_no_server_responds() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&[]);
    mesh.apply(SERVICE);
    put(&mesh.nodes[0], "4");
    // The agent has never sent this reader's version.
    let (mut first, mut moved) = (
        Reader::start(&mesh.nodes[0]),
        Reader::start(&mesh.nodes[agent]),
    );
    assert!(!first.send("").expect_workers("4"));
    moved.tag = first.tag.take();
    moved.send("wait=10ms").expect(304);
    let sealed = std::fs::read_to_string(copy(&mesh.nodes[agent])).unwrap();
    assert!(!sealed.contains("workers"));
    wait_until_restartable(&mesh.nodes[agent]);

    mesh.nodes[0].signal(Signal::STOP);
    mesh.nodes[agent].kill();
    mesh.nodes[agent].start();
    let [mut reader, mut strict, mut typed] = [(); 3].map(|()| Reader::start(&mesh.nodes[agent]));
    assert!(reader.send("wait=30s&stale=true").expect_workers("4"));
    mesh.nodes[0].kill();
    strict.send("");
    typed.send("stale=true&values=json");
    let unchanged = reader.send("wait=10ms&stale=true").expect(304);
    assert_eq!(unchanged.header("skein-stale"), Some("true"));
    // This outlasts the others' search for a server, and has no response before the change.
    reader.send("wait=10m&stale=true");
    strict.expect(503);
    typed.expect(503);

    mesh.nodes[0].start();
    put(&mesh.nodes[0], "5");
    assert!(!reader.expect_workers("5"));
}

#[test]
fn reads_continue_through_a_full_disk_and_the_loss_of_the_quorum() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services_with(3, &[], &["--wal-segment-size", "16KiB"]);
    let agent = mesh.add_agent(&[]);
    mesh.apply(SERVICE);
    a_waiting_read_continues_when_its_nodes_store_restarts(&mut mesh);
    a_stale_read_gets_the_newer_of_the_nodes_copy_and_a_servers_state(&mut mesh, agent);
}

fn a_stale_read_gets_the_newer_of_the_nodes_copy_and_a_servers_state(
    mesh: &mut SecureMesh,
    agent: usize,
) {
    put(&mesh.nodes[0], "1");
    assert!(!Reader::start(&mesh.nodes[0]).send("").expect_workers("1"));
    wait_until_restartable(&mesh.nodes[0]);
    put(&mesh.nodes[0], "2");
    mesh.nodes[0].skein(&["get", "shop/workers"]).ok();
    mesh.nodes[0].stop();
    put(&mesh.nodes[1], "3");
    assert!(
        !Reader::start(&mesh.nodes[agent])
            .send("")
            .expect_workers("3")
    );
    mesh.nodes[1].kill();
    mesh.nodes[2].kill();

    mesh.nodes[0].start();
    until("the server has its state", || {
        mesh.nodes[0]
            .skein(&["get", "shop/workers", "--local"])
            .stdout
            .trim()
            == "2"
    });
    assert!(
        Reader::start(&mesh.nodes[0])
            .send("stale=true")
            .expect_workers("2")
    );
    let mut reader = Reader::start(&mesh.nodes[agent]);
    assert!(reader.send("stale=true").expect_workers("3"));
    reader.send("stale=true&wait=3s").expect(304);
}

#[test]
fn a_copy_goes_with_the_services_prefix() {
    let mesh = SecureMesh::for_services(1);
    let node = &mesh.nodes[0];
    put(node, "4");
    let changes: [&dyn Fn(); 3] = [
        &|| drop(mesh.apply("{kind: Service, name: shop, nodes: all}")),
        &|| drop(mesh.apply(&SERVICE.replace("shop/", "blog/"))),
        &|| drop(mesh.skein(&["config", "delete", "Service/shop"]).ok()),
    ];
    for change in changes {
        mesh.apply(SERVICE);
        Reader::start(node).send("").expect_workers("4");
        assert!(copy(node).exists());
        change();
        until("the copy is removed", || !copy(node).exists());
    }
}

#[test]
fn the_commands_show_which_instances_hold_the_keys() {
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&[]);
    mesh.apply(SERVICE);
    put(&mesh.nodes[0], "1");
    let mut follower = Reader::start(&mesh.nodes[agent]);
    let [mut once, _silent] = [(); 2].map(|()| Reader::start(&mesh.nodes[0]));
    once.send("").expect_workers("1");
    follower.send("wait=10m").expect_workers("1");
    follower.send("wait=10m");
    let first = wait_for_states(&mesh, &["current", "current", "unknown"]);
    assert!(first[0]["since_ms"].is_u64() && first[0]["last_error"].is_null());

    // The change is in the follower's socket, but it has not taken it.
    let failure = apply(&mesh, "2", "--wait=1s").exits(1).stderr;
    let named = format!("on {} does not have the keys", mesh.nodes[agent].name);
    assert!(
        failure.contains(&named) && failure.contains("the keys are written"),
        "{failure}"
    );
    wait_for_states(&mesh, &["behind", "behind", "unknown"]);
    follower.expect_workers("2");
    follower.send("wait=10m");
    let notes = std::thread::scope(|scope| {
        let applying = scope.spawn(|| apply(&mesh, "3", "--wait=60s"));
        follower.expect_workers("3");
        follower.send("wait=10m");
        applying.join().unwrap().ok().stderr
    });
    for text in [
        "1 instance has the keys",
        "it does not follow",
        "is unknown",
    ] {
        assert!(notes.contains(text), "{notes}");
    }

    put(&mesh.nodes[0], "many");
    once.send("values=json").expect(422);
    let table = mesh.nodes[0].skein(&["services", "shop"]).ok().stdout;
    let row = table.lines().find(|it| it.contains("422"));
    assert!(
        row.is_some_and(|it| it.contains("BEHIND") && it.contains("shop/workers")),
        "{table}"
    );
    drop((follower, once));
    wait_for_states(&mesh, &["unknown"]);
}

#[test]
fn a_team_sees_only_the_names_of_keys_that_it_may_read() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(SERVICE);
    put(&mesh.nodes[0], "many");
    let run = |line: &str| mesh.skein(&Vec::from_iter(line.split(' '))).ok().stdout;
    run("user add team --new-password pw");
    run("role add team");
    run("role grant-permission team read /skein/config/default/ --prefix");
    run("user grant-role team team");
    let mut reader = Reader::start(&mesh.nodes[0]);
    reader.send_for("workers", "").expect(200);
    reader.send("values=json").expect(422);
    let shown = run("services shop -o=json --user team:pw");
    assert!(
        shown.contains("behind") && shown.contains("the details need"),
        "{shown}"
    );
    assert!(!shown.contains("workers"), "{shown}");
    run("role grant-permission team read shop/ --prefix");
    let shown = run("services shop -o=json --user team:pw");
    assert_eq!(shown.matches("shop/workers").count(), 2, "{shown}");
}

#[test]
fn an_instance_is_current_in_the_encoding_that_it_reads() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(SERVICE);
    mesh.apply("{kind: KeyPolicy, name: shop, prefix: shop/, values: json}");
    put(&mesh.nodes[0], "4");
    let _readers =
        [("", "4"), ("values=json", "4"), ("values=text", "\"4\"")].map(|(query, value)| {
            let mut reader = Reader::start(&mesh.nodes[0]);
            let body = reader.send(query).expect(200).body;
            assert_eq!(body.trim(), format!("{{\"workers\":{value}}}"), "{query}");
            reader
        });
    wait_for_states(&mesh, &["current"; 3]);
}

#[test]
fn a_server_waits_for_its_services_keys_in_its_own_store() {
    let mesh = SecureMesh::for_services(3);
    mesh.apply(SERVICE);
    put(&mesh.nodes[0], "1");
    let mut readers = Vec::new();
    for node in &mesh.nodes {
        let (mut reader, before) = (Reader::start(node), node.metric(WATCHERS));
        reader.send("").expect_workers("1");
        reader.send("wait=10m");
        until("its own store has the request", || {
            node.metric(WATCHERS) > before
        });
        readers.push(reader);
    }
    put(&mesh.nodes[0], "2");
    for reader in &mut readers {
        assert!(!reader.expect_workers("2"));
    }
}

/// Leaves the third server on a small disk.
fn a_waiting_read_continues_when_its_nodes_store_restarts(mesh: &mut SecureMesh) {
    let mut mount = Node::mount_namespace();
    mount.args(["mount", "-t", "tmpfs", "small", "/tmp"]);
    if testkit::cannot_run(&mut mount, "this user cannot mount a tmpfs with `unshare`") {
        return;
    }
    put(&mesh.nodes[0], "1");
    mesh.nodes[2].stop();
    mesh.nodes[2].start_on_small_disk("true");
    mesh.wait_formed();
    let (healthy, full) = (&mesh.nodes[0], &mesh.nodes[2]);
    let mut reader = Reader::start(full);
    reader.send("").expect_workers("1");
    let ballast = full.small_disk().join("ballast");
    let fill = || {
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(&ballast)
            .unwrap();
        for size in [65_536, 512] {
            while file.write_all(&vec![1; size]).is_ok() {}
        }
    };
    let is_paused = || {
        fill();
        let log = full.log();
        log.rfind("the store waits for free space") > log.rfind("the store can write again")
    };
    until("the store is paused", || {
        healthy.skein(&["put", "much", &"x".repeat(10_000)]);
        is_paused() && is_paused()
    });
    // A full disk does not keep a change from the service.
    put(healthy, "2");
    reader.send("wait=10m").expect_workers("2");
    reader.send("wait=10m");

    let starts = || full.log().matches("node started").count();
    let before = starts();
    std::fs::remove_file(&ballast).unwrap();
    until("its store is open again", || starts() > before);
    put(healthy, "3");
    assert!(!reader.expect_workers("3"));
}
