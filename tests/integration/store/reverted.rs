//! Servers that start on an earlier copy of their data directory.

use std::process::Command;

use crate::harness::{Mesh, Node, real_timeouts, skein, until};

const REVERTED: &str = "was reverted or cloned";

/// Copies the directory between two runs of the node.
fn copy(node: &mut Node) {
    node.stop();
    let mut cp = Command::new("cp");
    cp.arg("-a")
        .arg(&node.data)
        .arg(node.data.with_extension("copy"));
    assert!(cp.status().unwrap().success());
    node.start();
}

fn revert(node: &Node) {
    std::fs::remove_dir_all(&node.data).unwrap();
    std::fs::rename(node.data.with_extension("copy"), &node.data).unwrap();
}

fn has(node: &Node, key: &str) -> bool {
    node.skein(&["get", key, "--local"]).code == 0
}

fn put(node: &Node, key: &str) {
    until("a write", || node.skein(&["put", key, "1"]).code == 0);
}

/// Waits until each node has probed each other one.
fn wait_healthy(mesh: &Mesh) {
    until("all voters are healthy", || {
        mesh.nodes
            .iter()
            .all(|node| node.status().is_some_and(|it| it["failure_tolerance"] == 1))
    });
}

fn wait_for_doctor(mesh: &Mesh, text: &str) {
    until("doctor reports it", || {
        mesh.skein(&["doctor"]).stdout.contains(text)
    });
}

/// Writes `key` to the first two nodes, and then runs the second, reverted, with only the third.
fn revert_after_write(mesh: &mut Mesh) {
    put(&mesh.nodes[0], "key");
    until("it is applied", || has(&mesh.nodes[0], "key"));
    mesh.nodes[1].kill();
    mesh.nodes[0].stop();
    revert(&mesh.nodes[1]);
    mesh.nodes[1].start();
    mesh.nodes[2].start();
}

#[test]
fn a_reverted_member_elects_no_leader_that_lacks_its_writes() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    copy(&mut mesh.nodes[1]);
    wait_healthy(&mesh);
    mesh.nodes[2].stop();
    revert_after_write(&mut mesh);
    until("it is noticed", || mesh.nodes[1].has_logged(&[REVERTED]));
    assert_ne!(mesh.nodes[2].skein(&["put", "other", "1"]).code, 0);

    mesh.nodes[0].start();
    until("all have the key", || {
        mesh.nodes.iter().all(|node| has(node, "key"))
    });
    wait_for_doctor(&mesh, "it has caught up, and");
    mesh.nodes[0].kill();
    put(&mesh.nodes[2], "other");
}

#[test]
fn writes_that_an_unnoticed_revert_loses_are_kept_and_reported() {
    real_timeouts();
    lose_a_write(0);
}

#[test]
fn a_member_with_lost_writes_and_a_higher_term_does_not_stop_the_others() {
    real_timeouts();
    lose_a_write(6);
}

fn lose_a_write(elections: usize) {
    let mut mesh = Mesh::start(3);
    wait_healthy(&mesh);
    mesh.nodes[2].stop();
    copy(&mut mesh.nodes[1]);
    for name in ["n1", "n2"].into_iter().cycle().take(elections) {
        until("an election", || {
            mesh.nodes[0].skein(&["member", "move-leader", name]).code == 0
        });
        put(&mesh.nodes[0], name);
    }
    revert_after_write(&mut mesh);
    put(&mesh.nodes[2], "other");

    mesh.nodes[0].start();
    wait_for_doctor(&mesh, "the mesh has lost committed writes");
    until("it has rejoined", || has(&mesh.nodes[0], "other"));
    assert!(!has(&mesh.nodes[0], "key"));

    let mut paths = mesh.nodes[0]
        .data
        .read_dir()
        .unwrap()
        .map(|it| it.unwrap().path());
    let kept = paths
        .find(|it| it.to_str().unwrap().ends_with(".skein"))
        .unwrap();
    let mut reader = Mesh::prepare(1);
    let [kept, data] = [&kept, &reader.nodes[0].data].map(|it| it.to_str().unwrap());
    skein(&["snapshot", "restore", kept, "--copy", "--data-dir", data]).ok();
    reader.nodes[0].start();
    until("the key can be read", || has(&reader.nodes[0], "key"));
}

#[test]
fn servers_that_are_all_reverted_continue_from_the_newest_copy() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    for index in 0..3 {
        put(&mesh.nodes[index], &index.to_string());
        until("it is applied", || {
            has(&mesh.nodes[index], &index.to_string())
        });
        copy(&mut mesh.nodes[index]);
        wait_healthy(&mesh);
    }
    mesh.nodes.iter_mut().for_each(Node::kill);
    mesh.nodes.iter().for_each(revert);
    mesh.nodes.iter_mut().for_each(Node::start);
    put(&mesh.nodes[0], "after");
    until("all have the newest key", || {
        mesh.nodes.iter().all(|node| has(node, "2"))
    });
    wait_for_doctor(&mesh, REVERTED);
}
