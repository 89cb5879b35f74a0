//! `skein member`: manual membership changes, and leader shutdown under writes.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Mesh, Node, Writers, real_timeouts, until};

/// The number of members that the node knows.
fn members(node: &Node) -> usize {
    let members = node.skein(&["member", "list", "-o", "json"]).ok().json();
    members["members"].as_array().expect("members").len()
}

#[test]
fn transfers_leadership_and_removes_members_by_name() {
    real_timeouts();
    let mesh = Mesh::start(3);
    let leader = mesh.leader();
    let (next, stays) = (&mesh.nodes[(leader + 1) % 3], &mesh.nodes[leader]);
    let moved = mesh.skein(&["member", "move-leader", &next.name, "-o", "json"]);
    let moved = moved.ok().json();
    assert_eq!(moved["leader"]["name"], next.name, "{moved}");
    assert!(
        moved["term"].as_u64().is_some_and(|term| term > 1),
        "{moved}"
    );
    // Repeating the transfer is a no-op.
    mesh.skein(&["member", "move-leader", &next.name]).ok();
    let unknown = mesh.skein(&["member", "remove", "n9"]).exits(4);
    assert!(unknown.stderr.contains("n1, n2, n3"), "{}", unknown.stderr);
    let voter = mesh.skein(&["member", "promote", &next.name]).exits(3);
    assert!(
        voter.stderr.contains("is already a voter"),
        "{}",
        voter.stderr
    );

    // The leader can be removed too.
    let removed = mesh.skein(&["member", "remove", &next.name, "-o", "json"]);
    let mut removed = removed.ok().json();
    assert_eq!(removed["member"]["name"], next.name);
    removed["member"].take();
    let left = json!({
        "change": "removed", "member": null, "voters": 2, "quorum": 2, "may_fail": 0,
    });
    assert_eq!(removed, left);
    until("the others see the removal", || members(stays) == 2);
    stays.skein(&["put", "a", "1", "--timeout", "20s"]).ok();
    until("the removed node reports it", || {
        let own = next.status_of(&next.name);
        own.is_some_and(|own| {
            let error = own["store_error"].as_str().unwrap_or_default();
            error.contains("no longer a member")
        })
    });
}

#[test]
fn a_removal_that_would_lose_the_quorum_is_refused() {
    real_timeouts();
    let mesh = Mesh::start(3);
    let leader = mesh.leader();
    let (silent, live) = (&mesh.nodes[(leader + 1) % 3], &mesh.nodes[(leader + 2) % 3]);
    silent.signal(Signal::STOP);
    until("the leader reports the node as DOWN", || {
        let seen = mesh.nodes[leader].status_of(&silent.name);
        seen.is_some_and(|seen| seen["state"] == "DOWN")
    });
    let refused = mesh.nodes[leader].skein(&["member", "remove", &live.name, "-o", "json"]);
    let text = refused.exits(3).stderr;
    let error: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(error["error"]["kind"], "refused", "{error}");
    let message = error["error"]["message"].as_str().expect("text");
    assert!(message.contains("cannot remove"), "{message}");
    silent.signal(Signal::CONT);
    assert_eq!(members(live), 3);
}

#[test]
fn no_write_fails_while_the_leader_is_stopped() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let leader = mesh.leader();
    let writers = Writers::start(&mesh);
    writers.wait_for(200);
    mesh.nodes[leader].signal(Signal::TERM);
    writers.wait_for(200);
    assert!(mesh.nodes[leader].wait().success());
    writers.wait_for(200);
    writers.end(&mesh.nodes[(leader + 1) % 3]);
}

/// Freezes the followers, as a busy machine might, while the leader transfers leadership and closes
/// its port. Writes must wait for the next leader.
#[test]
fn no_write_fails_when_the_leadership_transfer_is_slow() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let leader = mesh.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for other in others {
        mesh.nodes[other].signal(Signal::STOP);
    }
    mesh.nodes[leader].signal(Signal::TERM);
    until("the leader is about to stop", || {
        mesh.nodes[leader].log().contains("stopping")
    });
    let writers = Writers::start(&mesh);
    until("the leader stops accepting clients", || {
        std::net::TcpStream::connect(mesh.nodes[leader].address(2379)).is_err()
    });
    for other in others {
        mesh.nodes[other].signal(Signal::CONT);
    }
    assert!(mesh.nodes[leader].wait().success());
    writers.wait_for(100);
    writers.end(&mesh.nodes[others[0]]);
}
