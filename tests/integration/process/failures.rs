//! Failures that a mesh must survive: killed leaders, lost quorums, damaged files, frozen
//! processes, and garbage on every port.

use std::io::Write;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;

use crate::harness::{Mesh, Node, Traffic, Upstream, get, real_timeouts, send_raw, skein, until};

fn upstream(mesh: &Mesh) -> Upstream {
    Upstream::start("up", (mesh.subnet.ip(100), 8000))
}

fn serves(node: &Node) -> bool {
    get(node.address(8080), "any", "/").is_ok_and(|response| response.status == 200)
}

/// Writes sequential keys through all nodes, and returns those that were acknowledged.
fn write_until(stop: &AtomicBool, endpoints: &str) -> Vec<String> {
    let mut acknowledged = Vec::new();
    let mut index = 0;
    while !stop.load(Ordering::Relaxed) {
        let key = format!("written/{index:06}");
        let put = ["put", &key, &key, "--endpoints", endpoints];
        if skein(&put).code == 0 {
            acknowledged.push(key);
        }
        index += 1;
    }
    acknowledged
}

/// Waits for enough writes that some of them were certainly acknowledged.
fn wait_written(mesh: &Mesh) {
    until("writes are in progress", || {
        let written = mesh.skein(&["get", "written/", "--prefix", "--keys-only"]);
        written.stdout.lines().count() > 20
    });
}

/// Returns the acknowledged keys that are missing from this node's local copy.
fn missing(node: &Node, acknowledged: &[String]) -> Vec<String> {
    let result = node
        .skein(&["get", "written/", "--prefix", "--local", "-o", "json"])
        .ok()
        .json();
    let found: std::collections::HashSet<String> = result["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row["key"].as_str().unwrap().to_owned())
        .collect();
    acknowledged
        .iter()
        .filter(|key| !found.contains(*key))
        .cloned()
        .collect()
}

#[test]
fn killing_the_leader_loses_no_request_and_no_acknowledged_write() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    let leader = mesh.leader();
    let others: Vec<SocketAddr> = (0..3)
        .filter(|index| *index != leader)
        .map(|index| mesh.nodes[index].address(8080))
        .collect();
    let traffic = Traffic::start(&others, "any");
    let stop = Arc::new(AtomicBool::new(false));
    let writing = std::thread::spawn({
        let (stop, endpoints) = (Arc::clone(&stop), mesh.endpoints());
        move || write_until(&stop, &endpoints)
    });
    traffic.wait_for(50);
    mesh.nodes[leader].kill();
    until("a new leader accepts a write", || {
        mesh.skein(&["put", "after", "yes"]).code == 0
    });
    traffic.wait_for(50);
    mesh.apply("kind: Defaults\nroute_timeout: 9s\n");
    traffic.wait_for(20);
    traffic.stop_without_failures();
    mesh.nodes[leader].start();
    wait_written(&mesh);
    stop.store(true, Ordering::Relaxed);
    let acknowledged = writing.join().unwrap();
    assert!(acknowledged.len() > 5, "{acknowledged:?}");
    mesh.wait_synced();
    for node in &mesh.nodes {
        until("every acknowledged write is on every node", || {
            missing(node, &acknowledged).is_empty()
        });
        assert!(serves(node), "{}", node.name);
    }
}

/// The index is saved with the next entry, which needs both nodes that are left.
fn kill_after_the_second_node_saved_its_commit_index(mesh: &mut Mesh) {
    mesh.wait_synced();
    mesh.nodes[2].kill();
    until("two of three can write", || {
        mesh.nodes[1].skein(&["put", "next", "entry"]).code == 0
    });
    mesh.nodes[0].kill();
    mesh.nodes[1].kill();
}

#[test]
fn a_node_restarted_without_quorum_serves_and_reports_no_quorum() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    let revision = mesh.nodes[0].status().unwrap()["config_revision"].clone();
    kill_after_the_second_node_saved_its_commit_index(&mut mesh);
    mesh.nodes[1].start();
    let alone = &mesh.nodes[1];
    until("the node serves its last-known-good config", || {
        serves(alone)
    });
    until("the status reports no quorum", || {
        alone.status().is_some_and(|status| {
            status["has_quorum"] == false && status["config_revision"] == revision
        })
    });
    let output = alone.skein(&["status"]).ok().stdout;
    assert!(output.to_lowercase().contains("no quorum"), "{output}");
    // The other nodes are shown as DOWN, and writes fail with a clear error.
    let dead = |name| {
        alone
            .status_of(name)
            .is_some_and(|node| node["state"] == "DOWN")
    };
    until("the others are DOWN", || dead("n1") && dead("n3"));
    let file = mesh.dir.path().join("again.yaml");
    std::fs::write(&file, upstream.config()).unwrap();
    for write in [
        &["put", "k", "v", "--timeout", "15s"][..],
        &["apply", "--timeout", "15s", "-f", file.to_str().unwrap()],
    ] {
        let refused = alone.skein(write).exits(1).stderr;
        assert!(refused.contains("no leader"), "{write:?}: {refused}");
        let cause = "no quorum: n1 and n3 are down";
        assert!(refused.contains(cause), "{write:?}: {refused}");
    }
    assert!(serves(alone));
    // With a second node there is a quorum again.
    mesh.nodes[0].start();
    until("two of three can write", || {
        mesh.nodes[1].skein(&["put", "k", "v"]).code == 0
    });
    assert!(serves(&mesh.nodes[0]) && serves(&mesh.nodes[1]));
}

/// Kills all nodes right after a config change, which none may have saved as committed yet.
fn crash_right_after_apply(mesh: &mut Mesh) -> Upstream {
    let upstream = upstream(mesh);
    mesh.apply(&upstream.config());
    for node in &mut mesh.nodes {
        node.kill();
    }
    upstream
}

/// Starts a second node. With a quorum, the acknowledged config must be back on both.
fn assert_config_returns_with_a_quorum(mesh: &mut Mesh) {
    mesh.nodes[0].start();
    for node in &mesh.nodes[..2] {
        until("the store has the config", || {
            let read = node.skein(&["get", "/skein/config/", "--prefix"]);
            read.stdout.contains("Cluster/all")
        });
        until("the node serves it", || serves(node));
    }
}

#[test]
fn a_crash_right_after_apply_loses_no_config_and_keeps_what_was_saved() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let _upstream = crash_right_after_apply(&mut mesh);
    let saved = std::fs::read_to_string(mesh.nodes[1].data.join("last-known-good.json"));
    mesh.nodes[1].start();
    let alone = &mesh.nodes[1];
    until("the store is open, without a quorum", || {
        let status = alone.status();
        status.is_some_and(|status| status["has_quorum"] == false)
            && alone.skein(&["get", "/", "--prefix", "--local"]).code == 0
    });
    // The store may be behind the file, and must not take the proxy back.
    if saved.is_ok_and(|saved| saved.contains("Cluster/all")) {
        until("the node serves its last-known-good config", || {
            serves(alone)
        });
    }
    let refused = alone.skein(&["put", "k", "v", "--timeout", "15s"]).exits(1);
    assert!(refused.stderr.contains("no leader"), "{}", refused.stderr);
    assert_config_returns_with_a_quorum(&mut mesh);
}

#[test]
fn a_crash_right_after_apply_loses_no_config_despite_a_damaged_last_known_good_file() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let _upstream = crash_right_after_apply(&mut mesh);
    let file = mesh.nodes[1].data.join("last-known-good.json");
    std::fs::write(&file, "nonsense").unwrap();
    mesh.nodes[1].start();
    let path = file.display().to_string();
    until("the node runs, and names the file", || {
        mesh.nodes[1].status().is_some() && mesh.nodes[1].log().contains(&path)
    });
    assert_config_returns_with_a_quorum(&mut mesh);
    until("the file is rewritten", || {
        std::fs::read_to_string(&file).is_ok_and(|saved| saved.contains("Cluster/all"))
    });
}

#[test]
fn losing_the_quorum_is_reported_and_does_not_disturb_traffic() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    let traffic = Traffic::start(&[mesh.nodes[2].address(8080)], "any");
    mesh.nodes[0].kill();
    mesh.nodes[1].kill();
    until("the remaining node reports no quorum", || {
        let status = mesh.nodes[2].status();
        status.is_some_and(|status| status["has_quorum"] == false)
    });
    // Health checks, explain and local reads still work.
    mesh.nodes[2].skein(&["explain", "/"]).ok();
    let read = ["get", "/skein/config/", "--prefix", "--local"];
    assert!(
        mesh.nodes[2]
            .skein(&read)
            .ok()
            .stdout
            .contains("Cluster/all")
    );
    traffic.wait_for(50);
    traffic.stop_without_failures();
}

#[test]
fn killing_all_nodes_under_writes_loses_no_acknowledged_write() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    let stop = Arc::new(AtomicBool::new(false));
    let writing = std::thread::spawn({
        let (stop, endpoints) = (Arc::clone(&stop), mesh.endpoints());
        move || write_until(&stop, &endpoints)
    });
    wait_written(&mesh);
    for node in &mut mesh.nodes {
        node.kill();
    }
    stop.store(true, Ordering::Relaxed);
    // The last command may be retrying, and would do so until its timeout without the nodes.
    for node in &mut mesh.nodes {
        node.start();
    }
    let acknowledged = writing.join().unwrap();
    assert!(acknowledged.len() > 5, "{acknowledged:?}");
    mesh.wait_synced();
    for node in &mesh.nodes {
        until("every acknowledged write is on every node", || {
            missing(node, &acknowledged).is_empty()
        });
        assert!(serves(node), "{}", node.name);
    }
}

/// With no quorum and a damaged file, the node still has the config in its local store.
#[test]
fn without_quorum_a_damaged_last_known_good_file_falls_back_to_the_local_store() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    kill_after_the_second_node_saved_its_commit_index(&mut mesh);
    let file = mesh.nodes[1].data.join("last-known-good.json");
    std::fs::write(&file, "nonsense").unwrap();
    mesh.nodes[1].start();
    until("the node serves traffic", || serves(&mesh.nodes[1]));
    let path = file.display().to_string();
    mesh.nodes[1].wait_logged(&path);
}

#[test]
fn a_damaged_last_known_good_file_is_logged_and_rewritten_from_the_store() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    assert!(mesh.nodes[0].stop().success());
    let file = mesh.nodes[0].data.join("last-known-good.json");
    let good = std::fs::read(&file).expect("it was saved");
    let mut damaged = good.clone();
    damaged[good.len() / 2] ^= 0x20;
    std::fs::write(&file, damaged).unwrap();
    mesh.nodes[0].start();
    let node = &mesh.nodes[0];
    until("the node serves the stored config", || serves(node));
    let log = node.log();
    let path = file.display().to_string();
    let named = log
        .lines()
        .any(|line| line.contains("ERROR") && line.contains(&path) && line.contains("corrupt"));
    assert!(named, "{log}");
    // Once the file is repaired, the next start logs no error.
    until("the file is rewritten", || {
        std::fs::read(&file).unwrap() == good
    });
}

/// Sends `bytes` and returns whether the server closes the connection.
fn is_closed(address: SocketAddr, bytes: &[u8]) -> bool {
    match send_raw(address, bytes) {
        Ok(_) => true,
        Err(error) => matches!(
            error.kind(),
            std::io::ErrorKind::ConnectionReset | std::io::ErrorKind::BrokenPipe
        ),
    }
}

#[test]
fn garbage_on_any_port_closes_only_that_connection() {
    let mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    let traffic = Traffic::start(&mesh.addresses(8080), "any");
    let node = &mesh.nodes[0];
    let noise: Vec<u8> = (0..8192_u32)
        .map(|index| (index * 7919 % 251) as u8)
        .collect();
    let half_http2 = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &noise].concat();
    for port in [2379, 2380, 9901, 8080] {
        for bytes in [
            &noise[..],
            &half_http2,
            b"\x16\x03\x01\x00\x05hello\r\n\r\n",
        ] {
            assert!(
                is_closed(node.address(port), bytes),
                "port {port} keeps the connection open"
            );
        }
        // Connect, send a few bytes, and disconnect.
        for _ in 0..20 {
            let mut stream = TcpStream::connect(node.address(port)).unwrap();
            let _ = stream.write_all(&noise[..3]);
        }
    }
    for port in ["client", "peer", "admin"] {
        let series = format!("skein_port_protocol_mismatches_total{{port=\"{port}\"}}");
        until("the protocol errors are counted", || {
            node.metric(&series) >= 3.0
        });
    }
    // Noise after an HTTP/2 preface does not count as a request.
    until("the invalid requests are counted", || {
        node.metric("http_downstream_rq_refused_total{listener=\"web\"") >= 2.0
    });
    let socket = UdpSocket::bind((mesh.subnet.ip(200), 0)).unwrap();
    let dropped = "skein_gossip_dropped_total";
    let before = node.metric(dropped);
    for length in [0, 1, 7, 64, 1200, 1201, 8192] {
        socket
            .send_to(&noise[..length], node.address(7946))
            .unwrap();
    }
    until("the invalid datagrams are counted", || {
        node.metric(dropped) >= before + 7.0
    });
    until("the sender is logged", || {
        node.log()
            .contains(&socket.local_addr().unwrap().to_string())
    });
    // Traffic, writes through this node and gossip are unaffected.
    node.skein(&["put", "k", "v"]).ok();
    mesh.wait_synced();
    assert_eq!(node.admin("/ready").unwrap().status, 200);
    traffic.wait_for(50);
    traffic.stop_without_failures();
    let status = node.status().unwrap();
    assert!(
        status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|node| node["store_error"].is_null()),
        "{status}"
    );
}

#[test]
fn a_frozen_node_is_reported_down_and_catches_up_when_resumed() {
    real_timeouts();
    let mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    let frozen = mesh.leader();
    let other = (frozen + 1) % 3;
    let name = mesh.nodes[frozen].name.clone();
    mesh.nodes[frozen].signal(Signal::STOP);
    until("the others elect a leader", || {
        mesh.nodes[other].skein(&["put", "meanwhile", "yes"]).code == 0
    });
    until("the frozen node is DOWN", || {
        let seen = mesh.nodes[other].status_of(&name);
        seen.is_some_and(|node| node["state"] == "DOWN")
    });
    let change = format!("{}balance: random\n", upstream.config());
    let file = mesh.dir.path().join("change.yaml");
    std::fs::write(&file, change).unwrap();
    mesh.nodes[other]
        .skein(&["apply", "-f", file.to_str().unwrap()])
        .ok();
    mesh.nodes[frozen].signal(Signal::CONT);
    mesh.wait_synced();
    let read = mesh.nodes[frozen].skein(&["get", "meanwhile", "--local"]);
    assert_eq!(read.ok().stdout.trim(), "yes");
    assert!(serves(&mesh.nodes[frozen]));
    mesh.nodes[frozen].skein(&["put", "after", "yes"]).ok();
}
