//! Restoring and recovering a mesh with the built-in CA.

use serde_json::json;

use crate::harness::{
    Authority, Mesh, Node, SecureMesh, get, real_timeouts, skein, skein_with_input, until,
};

const HOST: &str = "shop.example";
pub(super) const PASSPHRASE: &[u8] = b"correct horse battery\n";

/// A plaintext listener that forwards to the TLS listener of `node`, which uses a Secret.
pub(super) fn config(mesh: &Mesh, node: &Node) -> String {
    let ca = Authority::new(mesh.dir.path(), "site-ca");
    let pair = ca.issue_with("shop", &[], |parameters| {
        parameters.subject_alt_names = vec![rcgen::SanType::DnsName(HOST.try_into().unwrap())];
    });
    let resources = [
        json!({"kind": "Secret", "name": "ca", "trusted_ca": std::fs::read_to_string(ca.ca()).unwrap()}),
        json!({"kind": "Listener", "name": "plain", "protocol": "http", "bind": ":8080"}),
        json!({
            "kind": "Listener", "name": "secure", "protocol": "http", "bind": ":8443",
            "tls": {"certificates": ["shop"]},
        }),
        json!({
            "kind": "VirtualHost", "name": "secure", "listeners": ["secure"], "domains": ["*"],
            "routes": [{"respond": {"status": 200, "body": "over TLS"}}],
        }),
        json!({
            "kind": "VirtualHost", "name": "plain", "listeners": ["plain"], "domains": ["*"],
            "routes": [{"to": "secure"}],
        }),
        json!({
            "kind": "Cluster", "name": "secure", "endpoints": [node.address(8443).to_string()],
            "tls": {"trusted_ca": "ca", "sni": HOST},
        }),
    ];
    let resources = resources.map(|resource| resource.to_string());
    format!(
        "{}\n---\n{}",
        pair.secret("shop"),
        resources.join("\n---\n")
    )
}

pub(super) fn serves_secret(node: &Node) -> bool {
    get(node.address(8080), HOST, "/").is_ok_and(|response| response.body == "over TLS")
}

pub(super) fn destroy(node: &mut Node) {
    node.kill();
    std::fs::remove_dir_all(&node.data).unwrap();
}

#[test]
fn one_file_restores_the_ca_the_secrets_the_agents_and_the_logins() {
    real_timeouts();
    let mut mesh = SecureMesh::start(2);
    let agent = mesh.add_agent(&[]);
    let (admin, viewer) = (mesh.login("admin"), mesh.login("viewer"));
    mesh.apply(&config(&mesh, &mesh.nodes[0]));
    let path = |name: &str| mesh.dir.path().join(name).to_str().unwrap().to_owned();
    let (file, keyless, passphrase) = (path("full"), path("keyless"), path("passphrase"));
    std::fs::write(&passphrase, PASSPHRASE).unwrap();
    let save = ["snapshot", "save", &file, "--passphrase-file", &passphrase];
    viewer.skein(&save).exits(1);
    admin.skein(&save).ok();
    admin
        .skein(&["snapshot", "save", &keyless, "--keys-kept-separately"])
        .ok();
    let keys = std::fs::read_to_string(mesh.nodes[0].data.join("data-keys")).unwrap();
    let saved = String::from_utf8_lossy(&std::fs::read(&file).unwrap()).into_owned();
    assert!(!saved.contains(keys.split_whitespace().last().unwrap()));
    assert!(!saved.contains("PRIVATE KEY"));
    // The agent moves on to a revision that the restored mesh does not have.
    mesh.apply("{kind: Listener, name: lost, protocol: http, bind: ':8081'}");
    destroy(&mut mesh.nodes[0]);
    destroy(&mut mesh.nodes[1]);

    let data = mesh.nodes[0].data.to_str().unwrap().to_owned();
    let host = mesh.nodes[0].ip.to_string();
    let restore = |file: &str, passphrase: &[u8]| {
        let arguments = [
            "snapshot",
            "restore",
            file,
            "--data-dir",
            &data,
            "--name",
            "n1",
            "--advertise",
            &host,
            "--take-over",
        ];
        skein_with_input(&arguments, passphrase)
    };
    let refused = restore(&keyless, b"").exits(3);
    assert!(refused.stderr.contains("--with-keys"), "{}", refused.stderr);
    let refused = restore(&file, b"another passphrase\n").exits(3);
    assert!(
        refused.stderr.contains("passphrase is wrong"),
        "{}",
        refused.stderr
    );
    assert!(!mesh.nodes[0].data.exists());
    restore(&file, PASSPHRASE).ok();

    mesh.nodes[0].start();
    until("the Secret is served", || serves_secret(&mesh.nodes[0]));
    until("the login works", || {
        admin.skein(&["put", "a", "b"]).code == 0
    });
    until("the agent has the restored config", || {
        get(mesh.nodes[agent].address(8081), HOST, "/").is_err()
    });
    mesh.wait_formed();
    assert!(serves_secret(&mesh.nodes[agent]));
    mesh.add_server();
}

#[test]
fn a_recovered_server_keeps_its_identity_and_locks_out_the_others() {
    real_timeouts();
    let mut mesh = SecureMesh::start(2);
    mesh.skein(&["put", "a", "kept"]).ok();
    mesh.nodes[1].kill();
    mesh.nodes[0].stop();
    let data = mesh.nodes[0].data.to_str().unwrap();
    skein(&["recover", "--data-dir", data, "--yes"]).ok();

    mesh.nodes[0].start();
    until("the data is back", || {
        mesh.skein(&["get", "a"]).stdout.contains("kept")
    });
    let refused = mesh.nodes[1].data.to_str().unwrap();
    assert_ne!(skein(&["get", "a", "--data-dir", refused]).code, 0);
    mesh.add_server();
}

/// Why `recover` refuses to run on the first of two nodes.
fn probe_second(mesh: &Mesh, flags: &[String]) -> String {
    let (data, other) = (mesh.nodes[0].data.to_str().unwrap(), mesh.nodes[1].client());
    // Without `https://` it differs from the recorded address, so its server must identify itself.
    let mut command = vec!["recover", "--data-dir", data, "--endpoints", &other];
    command.extend(flags.iter().map(String::as_str));
    skein(&command).exits(3).stderr
}

#[test]
fn recover_identifies_a_member_with_the_built_in_ca() {
    real_timeouts();
    let mut mesh = SecureMesh::start(2);
    mesh.nodes[0].kill();
    // An empty certificate is treated like an expired one.
    std::fs::write(mesh.nodes[0].credentials().join("cert.pem"), "").unwrap();
    until("the member is identified, also without a leader", || {
        probe_second(&mesh, &[]).contains("2 of 2 voters are available")
    });
    std::fs::remove_dir_all(mesh.nodes[0].credentials()).unwrap();
    assert!(probe_second(&mesh, &[]).contains("failed to identify"));
}

#[test]
fn recover_identifies_a_member_with_certificate_files() {
    real_timeouts();
    let mut mesh = Mesh::prepare(2);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let flags = ca.issue("root", &[]).arguments(&ca);
    for node in std::mem::take(&mut mesh.nodes) {
        let pair = ca.issue(&node.name, &[node.ip]);
        let mut node = node
            .with(&["--client-cert-file", &pair.cert])
            .with(&["--client-key-file", &pair.key])
            .with(&["--client-trusted-ca-file", ca.ca()]);
        node.tls.clone_from(&flags);
        node.start();
        mesh.nodes.push(node);
    }
    mesh.wait_formed();
    mesh.nodes[0].stop();
    assert!(probe_second(&mesh, &[]).contains("failed to identify"));
    until("the member is identified", || {
        probe_second(&mesh, &flags).contains("the quorum is not lost")
    });
}

#[test]
fn a_mesh_without_authentication_does_not_send_its_keys() {
    let mesh = Mesh::start(1);
    mesh.apply(&config(&mesh, &mesh.nodes[0]));
    let (file, keys) = (
        mesh.dir.path().join("full"),
        mesh.nodes[0].data.join("data-keys"),
    );
    let (file, keys) = (file.to_str().unwrap(), keys.to_str().unwrap());
    let save = ["snapshot", "save", file, "--with-keys"];
    let refused = mesh.skein_with_input(&save, PASSPHRASE).exits(1);
    assert!(
        refused.stderr.contains("--data-key-file"),
        "{}",
        refused.stderr
    );

    let save = ["snapshot", "save", file, "--data-key-file", keys];
    mesh.skein_with_input(&save, PASSPHRASE).ok();
    let data = mesh.dir.path().join("restored");
    let restore = [
        "snapshot",
        "restore",
        file,
        "--data-dir",
        data.to_str().unwrap(),
        "-o",
        "json",
    ];
    let restored = skein_with_input(&restore, PASSPHRASE).ok().json();
    assert_eq!(restored["secrets_without_key"], json!([]));
}
