//! Certificate renewal and key rotation: under traffic, and across the absence of nodes.

use std::path::Path;

use mesh_identity::{Credentials, CredentialsDir, Fingerprint, unix_now};

use crate::harness::{Node, SecureMesh, Traffic, Upstream, https_get, real_timeouts, until};

/// The credentials that `node` has saved.
fn saved(node: &Node) -> Credentials {
    let loaded = CredentialsDir::new(node.credentials()).load();
    loaded.expect("readable").expect("the node has joined")
}

/// Waits until every running node has dropped `old_root` and the first gossip key.
fn wait_rotated(mesh: &SecureMesh, old_root: Fingerprint) {
    for node in mesh.running() {
        until(&format!("{} has only the new keys", node.name), || {
            let Credentials {
                certificate,
                trust,
                gossip_keys,
                ..
            } = saved(node);
            trust.roots().all(|root| root.fingerprint() != old_root)
                && certificate.is_signed_by(&trust.active_root)
                && gossip_keys.is_some_and(|keys| keys.version == 4)
        });
    }
}

fn copy(name: &str, from: &Path, to: &Path) {
    std::fs::copy(from.join(name), to.join(name)).expect("copied");
}

#[test]
fn keys_rotate_under_traffic_although_the_leader_is_killed() {
    real_timeouts();
    let mut mesh = SecureMesh::start(3);
    let agent = mesh.add_agent(&[]);
    let upstream = Upstream::start("web", (mesh.subnet.ip(99), 0));
    mesh.apply(&upstream.config());
    let early_token = mesh.token("agent", &[]);
    let leader = mesh.leader();
    let survivor = (leader + 1) % 3;
    let old_root = saved(&mesh.nodes[survivor]).trust.active_root.fingerprint();
    let files = tempfile::tempdir().expect("a temporary directory");
    for name in ["ca.pem", "cert.pem", "key.pem"] {
        copy(name, &mesh.nodes[survivor].credentials(), files.path());
    }
    let mut addresses = mesh.addresses(8080);
    addresses.remove(leader);
    let traffic = Traffic::start(&addresses, "any");

    mesh.skein(&["ca", "rotate", "--now"]).ok();
    mesh.skein(&["gossip", "rotate-key"]).ok();
    mesh.nodes[leader].kill();
    wait_rotated(&mesh, old_root);
    mesh.apply("kind: Cluster\nname: later\nendpoints: [\"127.0.0.1:1\"]\n");
    mesh.wait_synced();
    traffic.wait_for(10);
    traffic.stop_without_failures();

    // A certificate from the old root is refused, but the old `ca.pem` still verifies the node.
    let node = &mesh.nodes[survivor];
    let status = || https_get(node.address(9901), files.path(), "/metrics").map(|it| it.status);
    assert_ne!(status().ok(), Some(200));
    copy("cert.pem", &node.credentials(), files.path());
    assert_eq!(status().expect("a response"), 200);
    for node in [node, &mesh.nodes[agent]] {
        assert_eq!(node.metric("skein_ca_roots"), 1.0);
    }

    // The old leader's certificate has not expired, but no node trusts its root any more.
    mesh.nodes[leader].start();
    let late_agent = mesh.prepare_join(&early_token);
    mesh.add(late_agent);
    wait_rotated(&mesh, old_root);
    mesh.wait_synced();
}

#[test]
fn certificates_renew_and_a_mesh_returns_after_all_have_expired() {
    real_timeouts();
    let mut mesh = SecureMesh::start_with(3, &["--certificate-ttl", "10s"], &[]);
    let agent = mesh.add_agent(&[]);
    let login = mesh.login("admin");
    let old_root = saved(&mesh.nodes[0]).trust.active_root.fingerprint();
    for node in &mesh.nodes {
        let first = saved(node).certificate;
        until(&format!("{} renews", node.name), || {
            saved(node).certificate != first
        });
    }

    // A server, the agent and the login miss both rotations.
    mesh.nodes[2].kill();
    mesh.nodes[agent].kill();
    mesh.wait_formed();
    mesh.skein(&["ca", "rotate", "--now"]).ok();
    mesh.skein(&["gossip", "rotate-key"]).ok();
    wait_rotated(&mesh, old_root);
    mesh.nodes[0].kill();
    mesh.nodes[1].kill();
    until("every certificate has expired", || {
        let is_expired = |node| saved(node).certificate.not_after() < unix_now();
        mesh.nodes.iter().all(is_expired)
    });

    mesh.nodes[agent].start();
    until("the agent reports that it cannot renew", || {
        let log = mesh.nodes[agent].log();
        log.contains("certificate expired on") && log.contains("cannot be renewed")
    });
    // The second server stays off, so the quorum needs the one that has the dropped root.
    mesh.nodes[2].start();
    mesh.nodes[0].start();
    mesh.wait_formed();
    wait_rotated(&mesh, old_root);
    login.skein(&["put", "returned", "yes"]).ok();
    mesh.apply("kind: Cluster\nname: later\nendpoints: [\"127.0.0.1:1\"]\n");
    mesh.wait_synced();
}
