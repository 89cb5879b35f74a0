//! Nodes whose store opens late or never: the proxy keeps serving, and store requests fail fast.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

use crate::harness::{Connection, Mesh, Node, Traffic, Upstream, get, real_timeouts, skein, until};

fn upstream(mesh: &Mesh) -> Upstream {
    Upstream::start("up", (mesh.subnet.ip(100), 8000))
}

fn serves(node: &Node) -> bool {
    get(node.address(8080), "any", "/").is_ok_and(|response| response.status == 200)
}

/// Corrupts the oldest log segment of a stopped node, and returns its path.
fn damage_log(node: &Node) -> PathBuf {
    let segments = std::fs::read_dir(node.data.join("wal")).unwrap();
    let oldest = segments.map(|entry| entry.unwrap().path()).min().unwrap();
    let file = OpenOptions::new().write(true).open(&oldest).unwrap();
    file.write_all_at(b"spoilt", 80).unwrap();
    oldest
}

/// Counts the error lines in the node's log that contain `part`.
fn errors_with(node: &Node, part: &str) -> usize {
    let log = node.log();
    let lines = log.lines();
    lines
        .filter(|line| line.contains("ERROR") && line.contains(part))
        .count()
}

#[test]
fn a_damaged_log_disables_the_store_of_one_node_but_no_traffic() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    mesh.skein(&["put", "k", "v"]).ok();
    mesh.nodes[2].stop();
    let path = damage_log(&mesh.nodes[2]).display().to_string();
    // It cannot rejoin without a quorum of the other members.
    mesh.nodes[1].stop();
    mesh.nodes[2].start();
    let (whole, damaged) = (&mesh.nodes[0], &mesh.nodes[2]);
    until("it serves its last-known-good config", || serves(damaged));
    let traffic = Traffic::start_light(&[whole.address(8080), damaged.address(8080)], "any");

    let reports = |node: &Node, part: &str| {
        node.status_of("n3").is_some_and(|output| {
            let detached = output["role"] == "none" && output["state"] == "STALE";
            let error = output["store_error"].as_str();
            detached && error.is_some_and(|error| error.contains(part))
        })
    };
    until("the node reports the damaged file", || {
        reports(damaged, &path)
    });
    until("the others report that it has no store", || {
        reports(whole, "the store cannot be opened")
    });
    assert!(damaged.skein(&["status"]).ok().stdout.contains(&path));
    let ready = damaged.admin("/ready").unwrap();
    assert_eq!(ready.status, 200, "the proxy is ready: {}", ready.body);
    assert!(ready.body.contains(&path), "{}", ready.body);
    assert!(damaged.metric("skein_store_error") > 0.5);
    assert_eq!(errors_with(damaged, &path), 1, "{}", damaged.log());

    // As the only endpoint it returns the error; as the first, the client fails over.
    for call in [&["put", "k", "v"][..], &["get", "k"], &["members"]] {
        let refused = damaged.skein(call).exits(1).stderr;
        assert!(refused.contains(&path), "{call:?}: {refused}");
        assert!(!refused.contains("unknown"), "{call:?}: {refused}");
    }
    let endpoints = format!("{},{}", damaged.client(), whole.client());
    let local = skein(&["get", "k", "--local", "--endpoints", &endpoints]).ok();
    assert_eq!(local.stdout, "v\n");
    traffic.wait_for(100);
    traffic.stop_without_failures();

    // The store never opened, so the node exits with an error.
    assert_eq!(mesh.nodes[2].stop().code(), Some(1));
    assert!(mesh.nodes[2].log().contains("ran without a store"));
}

#[test]
fn a_node_with_a_damaged_log_rejoins_as_a_new_member_without_losing_traffic() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    mesh.skein(&["put", "k", "v"]).ok();
    let id = |node: &Node| node.status_of("n3").map(|output| output["id"].clone());
    let before = id(&mesh.nodes[0]);
    mesh.nodes[2].stop();
    damage_log(&mesh.nodes[2]);
    // It waits until the other members have a quorum.
    mesh.nodes[1].stop();
    mesh.nodes[2].start();
    let damaged = &mesh.nodes[2];
    until("the node reports the damage", || {
        serves(damaged) && damaged.metric("skein_store_error") > 0.5
    });
    let traffic =
        Traffic::start_light(&[mesh.nodes[0].address(8080), damaged.address(8080)], "any");
    // The keep-alive connections of a metrics scraper must not delay the rejoin.
    let looked = [2379, 9901].map(|port| {
        let mut kept = Connection::open(damaged.address(port)).unwrap();
        let request = "GET /metrics HTTP/1.1\r\nhost: any\r\n\r\n";
        kept.send(request.as_bytes()).unwrap();
        kept.read_response().unwrap();
        kept
    });
    mesh.nodes[1].start();
    let damaged = &mesh.nodes[2];
    until("it has the data again", || {
        damaged.skein(&["get", "k", "--local"]).stdout == "v\n"
    });
    until("the node is a voter with a new id", || {
        mesh.nodes.iter().all(|node| {
            let output = node.status_of("n3");
            let votes = output
                .is_some_and(|output| output["role"] == "follower" || output["role"] == "leader");
            votes && id(node) != before
        })
    });
    drop(looked);
    assert!(
        !damaged.log().contains("the control plane failed to start"),
        "{}",
        damaged.log()
    );
    assert!(damaged.metric("skein_store_error") < 0.5);
    mesh.apply("kind: Defaults\nroute_timeout: 9s\n");
    mesh.wait_synced();
    traffic.wait_for(100);
    traffic.stop_without_failures();
    let kept = std::fs::read_dir(&damaged.data).unwrap();
    let mut kept = kept.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(kept.any(|name| name.starts_with("damaged-")));
    assert!(mesh.nodes[2].stop().success(), "the node stops cleanly");
}

#[test]
fn a_node_with_a_damaged_log_and_no_config_exits() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    mesh.skein(&["put", "k", "v"]).ok();
    assert!(mesh.nodes[0].stop().success());
    let path = damage_log(&mesh.nodes[0]).display().to_string();
    let result = mesh.nodes[0].run_to_exit().exits(1);
    let lines = result.stderr.lines();
    let errors: Vec<_> = lines.filter(|line| line.starts_with("skein: ")).collect();
    assert_eq!(errors.len(), 1, "{}", result.stderr);
    for part in [&path, "corrupt", "`skein recover`"] {
        assert!(errors[0].contains(part), "no `{part}` in {}", errors[0]);
    }
}

/// A FIFO in place of a snapshot blocks the store from opening until the test opens it for writing.
#[test]
fn ports_and_traffic_are_served_while_the_store_opens() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    mesh.skein(&["put", "k", "v"]).ok();
    assert!(mesh.nodes[0].stop().success());
    let pipe = mesh.nodes[0].data.join("snapshots").join("slow.snap");
    let made = Command::new("mkfifo").arg(&pipe).status().unwrap();
    assert!(made.success());
    mesh.nodes[0].start();
    let node = &mesh.nodes[0];

    until("it serves its last-known-good config", || serves(node));
    until("the node reports its status", || {
        let status = node.status();
        status.is_some_and(|status| status["has_quorum"] == false)
    });
    node.skein(&["explain", "/"]).ok();
    assert_eq!(node.admin("/ready").unwrap().status, 200);
    for call in [&["put", "k", "w"][..], &["get", "k", "--local"]] {
        let refused = node.skein(call).exits(1).stderr;
        assert!(refused.contains("is still opening"), "{call:?}: {refused}");
    }
    drop(File::options().write(true).open(&pipe).unwrap());
    until("the store is open", || {
        node.skein(&["get", "k"]).stdout == "v\n"
    });
    mesh.skein(&["put", "k", "w"]).ok();
}

#[test]
fn a_node_can_be_stopped_while_its_store_opens() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    assert!(mesh.nodes[0].stop().success());
    let pipe = mesh.nodes[0].data.join("snapshots").join("slow.snap");
    let made = Command::new("mkfifo").arg(&pipe).status().unwrap();
    assert!(made.success());
    mesh.nodes[0].start();
    let node = &mut mesh.nodes[0];
    until("the admin port responds", || node.admin("/ready").is_some());
    let ready = node.admin("/ready").unwrap();
    assert_eq!(ready.status, 503, "{}", ready.body);
    assert!(node.stop().success());
}

/// An older version does not read the separate changes file.
#[test]
fn a_stopping_node_merges_its_last_known_good_config_into_one_file() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let upstream = upstream(&mesh);
    mesh.apply(&upstream.config());
    let holds = |file: &str, node: &Node| {
        let kept = std::fs::read_to_string(node.data.join(file));
        kept.is_ok_and(|kept| kept.contains("route_timeout"))
    };
    mesh.apply("kind: Defaults\nroute_timeout: 9s\n");
    until("the change is on the disk", || {
        holds("last-known-good.changes", &mesh.nodes[0])
    });
    assert!(!holds("last-known-good.json", &mesh.nodes[0]));
    assert!(mesh.nodes[0].stop().success());
    assert!(holds("last-known-good.json", &mesh.nodes[0]));
}
