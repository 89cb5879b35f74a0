//! Meshes whose secrets `skein provision` has made beforehand.

use std::path::PathBuf;

use crate::harness::{Login, Mesh, SecureMesh, real_timeouts, skein, until};

/// Returns a mesh without nodes, and the directory with its secrets.
fn provision(servers: u8, flags: &[&str]) -> (SecureMesh, PathBuf) {
    let mesh = SecureMesh::unfounded(Mesh::empty(), &[]);
    let out = mesh.dir.path().join("secrets");
    let servers = Vec::from_iter((1..=servers).map(|it| mesh.subnet.ip(it).to_string())).join(",");
    let command = [
        &[
            "provision",
            "--server",
            &servers,
            "--out",
            out.to_str().unwrap(),
        ],
        flags,
    ]
    .concat();
    skein(&command).ok();
    let key = std::fs::read(out.join("recovery.key")).unwrap();
    skein(&command).exits(3);
    assert_eq!(std::fs::read(out.join("recovery.key")).unwrap(), key);
    (mesh, out)
}

fn start(mesh: &mut SecureMesh, token: PathBuf) {
    let mut node = mesh.prepare(&["join", "--token-file", token.to_str().unwrap()]);
    node.start();
    mesh.nodes.push(node);
}

#[test]
fn all_machines_start_at_once_and_a_server_that_lost_its_disk_only_joins() {
    real_timeouts();
    let (mut mesh, out) = provision(3, &[]);
    // As an editor on Windows would save it.
    let token = std::fs::read_to_string(out.join("server.token")).unwrap();
    std::fs::write(
        out.join("server.token"),
        format!("\u{feff}{}\r\n", token.trim()),
    )
    .unwrap();
    for file in [
        "server.token",
        "server.token",
        "server.token",
        "agent.token",
    ] {
        start(&mut mesh, out.join(file));
    }
    mesh.wait_formed();
    until("all servers vote", || {
        mesh.nodes[..3].iter().all(|it| mesh.is_voter(it))
    });
    let login = Login::empty();
    login
        .skein(&[
            "login",
            "--token-file",
            out.join("admin.token").to_str().unwrap(),
        ])
        .ok();
    login.skein(&["put", "a", "1"]).ok();
    login
        .skein(&["get", "a", "--cacert", out.join("ca.pem").to_str().unwrap()])
        .ok();
    let before = mesh.identity_of("n1").unwrap();
    let warning = login.skein(&["member", "remove", "n4"]).ok().stderr;
    assert!(warning.contains("skein token revoke"), "{warning}");

    for node in &mut mesh.nodes[..3] {
        node.kill();
    }
    std::fs::remove_dir_all(&mesh.nodes[0].data).unwrap();
    let logged = mesh.nodes[0].log().len();
    mesh.nodes[0].start();
    until("it waits", || {
        mesh.nodes[0].log()[logged..].contains("a new mesh needs")
    });
    assert!(!mesh.nodes[0].credentials().exists());

    mesh.nodes[1].start();
    mesh.nodes[2].start();
    until("it takes its name back", || {
        mesh.identity_of("n1").is_some_and(|id| id != before)
    });
    until("it votes", || mesh.is_voter(&mesh.nodes[0]));
    until("it has the data", || {
        mesh.nodes[0].skein(&["get", "a"]).code == 0
    });
}

#[test]
fn a_token_founds_no_mesh_after_its_time() {
    let (mut mesh, out) = provision(1, &["--found-within", "1ms"]);
    start(&mut mesh, out.join("server.token"));
    until("it advises a restore", || {
        mesh.nodes[0].log().contains("skein snapshot restore")
    });
    assert!(!mesh.nodes[0].credentials().exists());
}

#[test]
fn a_single_server_that_lost_its_disk_founds_no_mesh_while_its_agent_runs() {
    real_timeouts();
    let (mut mesh, out) = provision(1, &[]);
    start(&mut mesh, out.join("server.token"));
    start(&mut mesh, out.join("agent.token"));
    mesh.wait_formed();
    mesh.nodes[0].kill();
    std::fs::remove_dir_all(&mesh.nodes[0].data).unwrap();
    mesh.nodes[0].start();
    until("it hears the agent", || {
        mesh.nodes[0].log().contains("an earlier mesh")
    });
    assert!(!mesh.nodes[0].credentials().exists());
}
