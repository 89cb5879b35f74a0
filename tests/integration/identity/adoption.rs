//! Meshes that were started with `skein node` adopt the built-in CA.

use serde_json::{Value, json};

use crate::harness::{
    Authority, CommandOutput, Login, Mesh, Node, Traffic, Upstream, Writers, get, real_timeouts,
    skein, until,
};

/// Runs `skein` as a client from before the adoption does.
fn old_client(node: &Node, tls: &[String], arguments: &[&str]) -> CommandOutput {
    let tls: Vec<&str> = tls.iter().map(String::as_str).collect();
    skein(&[arguments, &["--endpoints", &node.client()], &tls].concat())
}

fn progress(node: &Node, tls: &[String]) -> Option<Value> {
    let shown = old_client(node, tls, &["ca", "adopt", "-o", "json"]);
    (shown.code == 0).then(|| shown.json())
}

fn restart(node: &mut Node, tls: &[String]) {
    assert!(node.stop().success());
    node.start();
    let name = json!(node.name);
    until("the node reports its restart", || {
        progress(node, tls).is_some_and(|it| it["restarted"].as_array().unwrap().contains(&name))
    });
}

#[track_caller]
fn assert_refused(output: &CommandOutput, reason: &str) {
    let CommandOutput { code, stderr, .. } = output;
    assert!(*code != 0 && stderr.contains(reason), "{code}: {stderr}");
    assert!(!stderr.contains("skein: skein:"), "{stderr}");
}

/// Applies a Secret through every node, which needs the data key to have reached the leader.
fn apply_secrets(mesh: &Mesh, name: &str) {
    let ca = Authority::new(mesh.dir.path(), "web-ca");
    for node in &mesh.nodes {
        let name = format!("{name}-{}", node.name);
        let file = mesh.dir.path().join("secret.yaml");
        std::fs::write(&file, ca.issue(&name, &[]).secret(&name)).unwrap();
        node.skein(&["apply", "-f", file.to_str().unwrap()]).ok();
    }
}

#[test]
fn a_plaintext_mesh_adopts_the_ca_under_writes_and_then_admits_only_identities() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let upstream = Upstream::start("shop", (mesh.subnet.ip(100), 8000));
    mesh.apply(&upstream.config());
    apply_secrets(&mesh, "before");
    let finish = ["ca", "adopt", "--finish"];
    assert_refused(&mesh.skein(&finish), "run `skein ca adopt` first");

    until("every member has a certificate", || {
        let shown = progress(&mesh.nodes[0], &[]);
        shown.is_some_and(|it| it["awaiting_restart"] == json!(["n1", "n2", "n3"]))
    });
    restart(&mut mesh.nodes[0], &[]);
    let first = &mesh.nodes[0];
    assert_refused(&first.skein(&finish), "n2, n3");
    assert_refused(
        &first.skein(&["token", "create", "--role", "agent"]),
        "--finish",
    );
    let (login, token) = (
        Login::empty(),
        first.skein(&["token", "create", "--role", "admin"]),
    );
    login.skein(&["login", token.ok().stdout.trim()]).ok();
    let writers = Writers::start(&mesh);
    for node in &mut mesh.nodes[1..] {
        writers.wait_for(20);
        restart(node, &[]);
    }
    writers.end(&mesh.nodes[0]);
    let admin = |node: &Node, path| get(node.address(9901), "admin", path).unwrap().status;
    assert_eq!(admin(&mesh.nodes[0], "/status"), 200);

    let traffic = Traffic::start(&mesh.addresses(8080), "shop");
    assert_refused(&old_client(&mesh.nodes[0], &[], &finish), "--data-dir");
    login.skein(&finish).ok();
    for node in &mesh.nodes {
        until("anonymous clients are refused", || {
            admin(node, "/status") == 403
        });
        assert_refused(
            &old_client(node, &[], &["get", "w/0/0"]),
            "requires credentials",
        );
        assert_eq!(admin(node, "/ready"), 200);
    }
    traffic.stop_without_failures();
    for step in ["dropped the old key", "dropped the old root"] {
        until(step, || {
            mesh.nodes.iter().any(|node| node.log().contains(step))
        });
    }

    let node = &mut mesh.nodes[2];
    assert!(node.stop().success());
    for flag in ["--gossip-key-file", "--join", "--bootstrap-expect"] {
        node.unset(flag);
    }
    node.start();
    mesh.wait_formed();
    apply_secrets(&mesh, "after");
    login.skein(&["token", "create", "--role", "agent"]).ok();
}

#[test]
fn a_mesh_with_certificate_files_keeps_its_clients_and_locks_out_the_old_peer_ca() {
    real_timeouts();
    let mut mesh = Mesh::prepare(2);
    let ca = Authority::new(mesh.dir.path(), "company");
    let root = ca.issue("root", &[]).arguments(&ca);
    for mut node in std::mem::take(&mut mesh.nodes) {
        let pair = ca.issue(&node.name, &[node.ip]);
        for port in ["client", "peer"] {
            let flag = |name| format!("--{port}-{name}-file");
            node = node.with(&[&flag("cert"), &pair.cert, &flag("key"), &pair.key]);
            node = node.with(&[&flag("trusted-ca"), ca.ca()]);
        }
        node.tls.clone_from(&root);
        node.start();
        mesh.nodes.push(node);
    }
    mesh.wait_formed();
    mesh.skein(&["user", "add", "root", "--no-password"]).ok();
    mesh.skein(&["role", "add", "root"]).ok();
    mesh.skein(&["user", "grant-role", "root", "root"]).ok();
    mesh.skein(&["user", "add", "shop", "--no-password"]).ok();
    mesh.skein(&["auth", "enable"]).ok();
    let shop = ca.issue("shop", &[]).arguments(&ca);
    assert_refused(
        &old_client(&mesh.nodes[0], &shop, &["ca", "adopt"]),
        "permission denied",
    );

    mesh.skein(&["ca", "adopt", "--trust-domain", "example.org"])
        .ok();
    assert_refused(
        &mesh.skein(&["ca", "adopt", "--trust-domain", "example.com"]),
        "example.org",
    );
    until("every member has a certificate", || {
        progress(&mesh.nodes[0], &root).is_some_and(|it| it["enrolling"] == json!([]))
    });
    for node in &mut mesh.nodes {
        restart(node, &root);
        node.skein(&["put", &node.name, "restarted"]).ok();
    }

    // The peer port has no KV service, so a caller that it admits gets "unknown method".
    let node = &mesh.nodes[0];
    let peer_port = format!("https://{}:2380", node.ip);
    let call_peer_port = || {
        let mut arguments = vec!["get", "a", "--endpoints", &peer_port];
        arguments.extend(root.iter().map(String::as_str));
        skein(&arguments)
    };
    assert_refused(&call_peer_port(), "unknown method");
    skein(&[
        "ca",
        "adopt",
        "--finish",
        "--data-dir",
        node.data.to_str().unwrap(),
    ])
    .ok();
    until("the old peer CA is locked out", || {
        call_peer_port().stderr.contains("admits only servers")
    });
    for node in &mesh.nodes {
        node.skein(&["put", &node.name, "finished"]).ok();
        assert_refused(
            &old_client(node, &shop, &["put", "a", "b"]),
            "permission denied",
        );
    }
}
