//! A second process on a copy of a server's data directory.

use std::process::Command;

use crate::harness::{Mesh, Node, SecureMesh, Subnet, real_timeouts, until};

/// Copies the directory of `n2` between two of its runs, and configures a node on the copy.
fn copy_second_server(mesh: &mut Mesh) -> Node {
    let dir = mesh.dir.path().join("copy");
    std::fs::create_dir(&dir).unwrap();
    mesh.nodes[1].stop();
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(&mesh.nodes[1].data).arg(&dir);
    assert!(cp.status().unwrap().success());
    mesh.nodes[1].start();
    mesh.wait_formed();
    Node::new("n2", mesh.subnet.ip(9).into(), &dir)
}

fn is_recorded(mesh: &Mesh, node: &Node) -> bool {
    let members = mesh.nodes[0].skein(&["members", "-o", "json"]).stdout;
    members.contains(&node.address(2380).to_string())
}

fn refuse_then_move(mesh: &mut Mesh, mut copy: Node) {
    let original = &mesh.nodes[1];
    let refusal = format!("still responds at {}", original.address(2380));
    let error = copy.run_to_exit().exits(3).stderr;
    assert!(error.contains(&refusal), "{error}");
    assert!(!original.has_logged(&["reverted"]));

    // Without this file, as in a directory from 0.4, the copy starts and the leader refuses it.
    std::fs::remove_file(copy.data.join("peer-address")).unwrap();
    copy.start();
    until("the move is refused", || copy.has_logged(&[&refusal]));
    until("the original gets a write", || {
        original.skein(&["put", "key", "1"]).code == 0
            && original.skein(&["get", "key", "--local"]).code == 0
    });
    assert!(is_recorded(mesh, original));
    assert_ne!(copy.skein(&["get", "key", "--local"]).code, 0);
    // With the built-in CA, this client verifies the host.
    assert!(original.overview().is_some());

    // The copy learns this from the others, so they have had its probes.
    copy.wait_logged("reverted or cloned");
    // No event marks the absence of a report, so allow for two rounds of probes.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert!(!original.has_logged(&["reverted"]));

    mesh.nodes[1].stop();
    until("the copy takes over", || is_recorded(mesh, &copy));
}

#[test]
fn a_copy_replaces_a_secure_server_only_after_it_has_stopped() {
    real_timeouts();
    let mut mesh = SecureMesh::start(3);
    let copy = copy_second_server(&mut mesh);
    let (ip, range) = (copy.ip.to_string(), Subnet::claim());
    let copy = copy
        .with(&["--advertise", &ip])
        .with(&["--service-range", &format!("{}/24", range.ip(0))])
        .with(&["--service-dns", &format!("{ip}:5353")])
        .with(&["--service-socket", &format!("@skein-{ip}")]);
    refuse_then_move(&mut mesh, copy);
}

#[test]
fn a_copy_replaces_a_plaintext_server_only_after_it_has_stopped() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let mut copy = copy_second_server(&mut mesh);
    for flag in ["--gossip-key-file", "--join"] {
        copy = copy.with(&[flag, mesh.nodes[1].flag(flag)]);
    }
    refuse_then_move(&mut mesh, copy);
}

#[test]
fn a_server_that_also_listens_at_its_old_address_is_no_copy() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let mut node = mesh.nodes.remove(0);
    node.stop();
    let moved = node.address(2390).to_string();
    let both = format!("{moved},{}", node.address(2380));
    let mut node = node.set("--peer-addr", &both);
    node.start();
    until("it records its new address", || {
        node.skein(&["members", "-o", "json"])
            .stdout
            .contains(&moved)
    });
}
