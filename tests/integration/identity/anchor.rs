//! The trust anchor of applications, and their ways to reach the servers.

use crate::harness::{Authority, Login, SecureMesh, real_timeouts, skein, until, until_some};

#[test]
fn an_application_with_its_own_ca_uses_a_shared_address_and_the_exported_anchor() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let (dir, shared) = (mesh.dir.path().to_owned(), mesh.subnet.ip(200).to_string());
    let (clients, endpoint) = (Authority::new(&dir, "clients"), format!("{shared}:2379"));
    let mut node = mesh.nodes.remove(0);
    node.stop();
    let listen = format!("{},{endpoint}", node.client());
    let flags = [
        "--tls-san",
        &shared,
        "--client-addr",
        &listen,
        "--client-trusted-ca-file",
        clients.ca(),
    ];
    mesh.add(node.with(&flags));
    let export = |mesh: &SecureMesh| mesh.skein(&["ca", "export"]).ok().stdout;
    let (anchor, file) = (export(&mesh), dir.join("anchor.pem"));
    std::fs::write(&file, &anchor).unwrap();
    let put = |authority: &Authority| {
        let pair = authority.issue("root", &[]);
        let ca = file.to_str().unwrap();
        skein(&[
            "put",
            "a",
            "1",
            "--endpoints",
            &endpoint,
            "--cacert",
            ca,
            "--cert",
            &pair.cert,
            "--key",
            &pair.key,
        ])
        .code
    };
    until("the certificate has the shared address", || {
        put(&clients) == 0
    });
    assert_eq!(put(&Authority::new(&dir, "others")), 1);

    // The name is remembered.
    mesh.nodes[0].stop();
    mesh.nodes[0].unset("--tls-san");
    mesh.nodes[0].start();
    mesh.wait_formed();
    mesh.skein(&["ca", "rotate", "--now", "--wait"]).ok();
    assert_eq!(put(&clients), 0);
    assert_eq!(export(&mesh), anchor);
    mesh.skein(&["ca", "rotate", "--now", "--anchor", "--wait"])
        .ok();
    assert_ne!(export(&mesh), anchor);
    std::fs::write(&file, export(&mesh)).unwrap();
    assert_eq!(put(&clients), 0);
}

#[test]
fn the_first_token_of_a_server_that_has_moved_names_its_new_address() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let (login, mut node) = (mesh.login("admin"), mesh.nodes.remove(0));
    node.stop();
    let moved = node.address(2389).to_string();
    let mut node = node.with(&["--client-addr", &moved]);
    node.start();
    let create = ["token", "create", "--role", "server", "--endpoints", &moved];
    let token = until_some("the server creates a token", || {
        Some(login.skein(&create)).filter(|it| it.code == 0)
    });
    let token: mesh_identity::Token = token.stdout.trim().parse().unwrap();
    assert_eq!(token.servers, [moved.parse().unwrap()]);
}

#[test]
fn a_token_whose_servers_are_gone_works_with_another_address() {
    let mut mesh = SecureMesh::start(1);
    let (gone, server) = (
        format!("{}:2379", mesh.subnet.ip(201)),
        mesh.nodes[0].ip.to_string(),
    );
    let [admin, agent] = ["admin", "agent"].map(|role| {
        let mut token: mesh_identity::Token = mesh.token(role, &[]).parse().unwrap();
        token.servers = vec![gone.parse().unwrap()];
        token.encode()
    });
    let login = Login::empty();
    login.skein(&["login", &admin, "--timeout", "1s"]).exits(1);
    login.skein(&["login", &admin, "--server", &server]).ok();
    login.skein(&["put", "a", "1"]).ok();

    let file = mesh.dir.path().join("node.yaml");
    let agent = mesh
        .prepare_join(&agent)
        .with(&["--config", file.to_str().unwrap()]);
    let check = || {
        skein(&[
            "join",
            &admin,
            "--check",
            "--config",
            file.to_str().unwrap(),
            "--data-dir",
            agent.data.to_str().unwrap(),
            "--name",
            "n",
        ])
    };
    std::fs::write(&file, "servr: a\n").unwrap();
    check().exits(2);
    for value in [
        format!("https://{server}:2379/"),
        format!("[\"{gone}\", {server}]"),
    ] {
        std::fs::write(&file, format!("server: {value}\n")).unwrap();
        check().ok();
    }
    assert!(!agent.data.exists());
    mesh.add(agent);
}
