//! Servers that start on an earlier copy of their data directory.

use std::process::Command;

use rustix::process::Signal;

use crate::harness::{
    Mesh, Node, SecureMesh, Upstream, get, real_timeouts, skein, until, until_some,
};

const REVERTED: &str = "was reverted or cloned";
const WENT_BACK: &str = "history went back";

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

/// How often the store has skipped revisions.
fn skips(node: &Node) -> usize {
    node.log().matches("their revisions are skipped").count()
}

/// The revision of a new write.
fn next_revision(node: &Node) -> i64 {
    let write = || Some(node.skein(&["put", "probe", "1", "-o", "json"])).filter(|it| it.code == 0);
    until_some("a write", write).json()["revision"]
        .as_i64()
        .unwrap()
}

fn wait_for_skip(node: &Node) {
    until("revisions are skipped", || next_revision(node) > 1_000_000);
}

/// Waits until each node has probed each other one.
fn wait_healthy(mesh: &Mesh) {
    until("all voters are healthy", || {
        mesh.nodes.iter().all(|node| {
            node.overview()
                .is_some_and(|it| it["failure_tolerance"] == 1)
        })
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
    let [kept, lost] = ["kept", "lost"].map(|name| Upstream::start(name, (mesh.subnet.ip(101), 0)));
    mesh.apply(&kept.config());
    mesh.nodes[2].stop();
    copy(&mut mesh.nodes[1]);
    for name in ["n1", "n2"].into_iter().cycle().take(elections) {
        until("an election", || {
            mesh.nodes[0].skein(&["member", "move-leader", name]).code == 0
        });
        put(&mesh.nodes[0], name);
    }
    until("a change", || mesh.try_apply(&lost.config(), &[]).code == 0);
    until("it is served", || serves(&mesh.nodes[0], "lost"));
    revert_after_write(&mut mesh);
    put(&mesh.nodes[2], "other");

    mesh.nodes[0].start();
    wait_for_doctor(&mesh, "the mesh has lost committed writes");
    until("it has rejoined", || has(&mesh.nodes[0], "other"));
    assert!(!has(&mesh.nodes[0], "key"));
    wait_for_skip(&mesh.nodes[2]);
    until("its proxy has gone back", || serves(&mesh.nodes[0], "kept"));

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
    wait_for_skip(&mesh.nodes[0]);
}

/// Reverts the server to version 2 while its agent, which is left paused, runs version 4. Returns
/// the upstreams `kept`, `lost` and `new`.
fn revert_behind_agent() -> (SecureMesh, [Upstream; 3]) {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    mesh.add_agent(&[]);
    let upstreams =
        ["kept", "lost", "new"].map(|name| Upstream::start(name, (mesh.subnet.ip(101), 0)));
    mesh.apply(&upstreams[0].config());
    copy(&mut mesh.nodes[0]);
    put(&mesh.nodes[0], "key");
    mesh.apply(&upstreams[2].config());
    mesh.apply(&upstreams[1].config());
    until("the agent has version 4", || serves(&mesh.nodes[1], "lost"));
    assert!(
        !mesh.nodes[0].has_logged(&[WENT_BACK]),
        "a restart is no revert"
    );
    assert_eq!(skips(&mesh.nodes[0]), 0);

    mesh.nodes[1].signal(Signal::STOP);
    mesh.nodes[0].kill();
    revert(&mesh.nodes[0]);
    mesh.nodes[0].start();
    put(&mesh.nodes[0], "other");
    (mesh, upstreams)
}

fn serves(node: &Node, body: &str) -> bool {
    get(node.address(8080), "any", "/").is_ok_and(|response| response.body.contains(body))
}

/// Resumes the agent, which must not be SYNCED before it serves `body`.
fn resume_agent(mesh: &SecureMesh, body: &str) {
    let (server, agent) = (&mesh.nodes[0], &mesh.nodes[1]);
    agent.signal(Signal::CONT);
    until("the agent is SYNCED", || {
        server
            .status_of("n2")
            .is_some_and(|it| it["state"] == "SYNCED")
    });
    assert!(serves(agent, body));
    wait_for_skip(server);
    wait_for_doctor(mesh, WENT_BACK);
    assert_eq!(skips(server), 1);
}

#[test]
fn an_agent_follows_reverted_servers_back() {
    let (mesh, [_kept, _lost, new]) = revert_behind_agent();
    resume_agent(&mesh, "kept");
    mesh.apply(&new.config());
    assert!(serves(&mesh.nodes[1], "new"));
    mesh.wait_synced();
}

#[test]
fn an_agent_shows_a_revert_after_its_revision_and_version_were_reused() {
    let (mesh, [_kept, lost, new]) = revert_behind_agent();
    for index in 0..5 {
        put(&mesh.nodes[0], &index.to_string());
    }
    mesh.try_apply(&lost.config(), &[]).ok();
    mesh.try_apply(&new.config(), &[]).ok();
    resume_agent(&mesh, "new");
}
