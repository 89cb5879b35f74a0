//! Authentication by the Common Name of a client certificate, over real TLS.

use std::process::Command;

use super::CLUSTER;
use crate::etcd::etcdctl::is_missing;
use crate::harness::{Authority, CommandOutput, Mesh};

/// Three nodes that require client certificates; commands present that of `root`.
fn start() -> (Mesh, Authority) {
    let mut mesh = Mesh::prepare(3);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let root = ca.issue("root", &[]).arguments(&ca);
    for node in std::mem::take(&mut mesh.nodes) {
        let server = ca.issue(&node.name, &[node.ip]);
        let mut node = node
            .with(&["--client-cert-file", &server.cert])
            .with(&["--client-key-file", &server.key])
            .with(&["--client-trusted-ca-file", ca.ca()]);
        node.tls.clone_from(&root);
        node.start();
        mesh.nodes.push(node);
    }
    mesh.wait_formed();
    (mesh, ca)
}

fn with_certificate(mesh: &Mesh, tls: &[String], arguments: &[&str]) -> CommandOutput {
    let tls: Vec<&str> = tls.iter().map(String::as_str).collect();
    let endpoints = ["--endpoints", &mesh.endpoints()];
    crate::harness::skein(&[arguments, &tls, &endpoints].concat())
}

#[test]
fn a_root_without_password_administers_the_mesh_by_certificate() {
    let (mesh, ca) = start();
    let ann = ca.issue("ann", &[]).arguments(&ca);
    mesh.skein(&["user", "add", "root", "--no-password"]).ok();
    mesh.skein(&["user", "grant-role", "root", "root"]).ok();
    let refused = with_certificate(&mesh, &ann, &["auth", "enable"]).exits(1);
    assert!(
        refused.stderr.contains("lock everyone out"),
        "{}",
        refused.stderr
    );

    mesh.skein(&["auth", "enable"]).ok();
    for node in &mesh.nodes {
        node.skein(&["put", "a", "1"]).ok();
        node.skein(&["status"]).ok();
    }
    mesh.apply(CLUSTER);
    mesh.skein(&["graph"]).ok();
    mesh.skein(&["watch", "a", "--rev", "1", "--limit", "1"])
        .ok();
    let unknown = with_certificate(&mesh, &ann, &["status"]).exits(1);
    assert!(
        unknown.stderr.contains("permission denied"),
        "{}",
        unknown.stderr
    );

    mesh.skein(&["user", "add", "ann", "--new-password", "secret"])
        .ok();
    with_certificate(&mesh, &ann, &["status"]).ok();
    with_certificate(&mesh, &ann, &["put", "a", "2"]).exits(1);
    // The token of ann wins over the certificate of root.
    mesh.skein(&["put", "a", "2", "--user", "ann:secret"])
        .exits(1);

    if !is_missing() {
        let mut etcdctl = Command::new("etcdctl");
        etcdctl.env("ETCDCTL_API", "3").args(&mesh.nodes[0].tls);
        etcdctl.arg(format!("--endpoints=https://{}", mesh.nodes[0].client()));
        let users = etcdctl
            .args(["user", "list"])
            .output()
            .expect("the process is running");
        assert_eq!(CommandOutput::from(users).ok().stdout, "ann\nroot\n");
    }
    mesh.skein(&["auth", "disable"]).ok();
    with_certificate(&mesh, &ann, &["put", "a", "2"]).ok();
}
