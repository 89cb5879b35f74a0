//! Restoring with the recovery key, and without any key.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use serde_json::{Value, json};

use super::secure_mesh::{PASSPHRASE, config, destroy, serves_secret};
use crate::etcd::etcdctl::is_missing;
use crate::harness::{
    CommandOutput, Mesh, Node, SecureMesh, real_timeouts, skein, skein_with_input, until,
};

pub(super) fn path(mesh: &Mesh, name: &str) -> String {
    mesh.dir.path().join(name).to_str().unwrap().to_owned()
}

/// Restores `file` into the data directory of `node`.
pub(super) fn restore(node: &Node, file: &str, flags: &[&str]) -> CommandOutput {
    let data = node.data.to_str().unwrap();
    let command = ["snapshot", "restore", file, "--data-dir", data];
    let server = ["--name", &node.name, "--advertise", &node.ip.to_string()];
    skein(&[&command[..], &server, &["-o", "json"], flags].concat())
}

pub(super) fn test_restore(file: &str, key: &str) -> CommandOutput {
    skein(&["snapshot", "status", file, "--recovery-key-file", key])
}

pub(super) fn create_key(mesh: &Mesh, file: &str, flags: &[&str]) -> CommandOutput {
    mesh.skein(&[&["snapshot", "key", "create", file, "-o", "json"], flags].concat())
}

#[track_caller]
pub(super) fn assert_reports(output: &CommandOutput, text: &str) {
    assert!(output.stderr.contains(text), "{}", output.stderr);
}

#[test]
fn one_key_restores_snapshots_from_any_moment_of_a_removal() {
    real_timeouts();
    let mut mesh = SecureMesh::start(2);
    mesh.add_agent(&[]);
    mesh.apply(&config(&mesh, &mesh.nodes[0]));
    let [key, file, copy] = ["key", "snapshot", "copy"].map(|name| path(&mesh, name));
    let viewer = mesh.login("viewer");
    viewer.skein(&["snapshot", "key", "create", &key]).exits(1);
    create_key(&mesh, &key, &[]).ok();
    let data_keys = mesh.nodes[0].data.join("data-keys");
    fs::copy(&data_keys, &copy).unwrap();

    mesh.nodes[0].skein(&["member", "remove", "n2"]).ok();
    destroy(&mut mesh.nodes[1]);
    until("the copy of the data keys is obsolete", || {
        let save = ["snapshot", "save", &file, "--force"];
        if mesh.nodes[0].skein(&save).code != 0 {
            return false;
        }
        test_restore(&file, &key).ok();
        // While the keys fit, this fails only because the directory is not empty.
        let restored = restore(&mesh.nodes[0], &file, &["--data-key-file", &copy, "--copy"]);
        restored.code == 3 && restored.stderr.contains("obsolete")
    });
    let saved = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
    let secrets = [&copy, &key].map(|file| fs::read_to_string(file).unwrap());
    for secret in secrets {
        assert!(!saved.contains(secret.split_whitespace().last().unwrap()));
    }

    mesh.nodes[2].kill();
    let node = &mut mesh.nodes[0];
    for (flags, has_agent) in [(&["--take-over"][..], true), (&["--copy"], false)] {
        destroy(node);
        let undecided = restore(node, &file, &["--recovery-key-file", &key]).exits(3);
        for part in ["lists 1 agent,", "--take-over", "--copy"] {
            assert_reports(&undecided, part);
        }
        restore(node, &file, &["--copy", "--take-over"]).exits(2);
        assert_reports(&restore(node, &file, flags).exits(3), "--recovery-key-file");
        assert!(!node.data.exists());
        restore(
            node,
            &file,
            &[flags, &["--recovery-key-file", &key]].concat(),
        )
        .ok();
        node.start();
        until("the Secret is served", || serves_secret(node));
        until("the store accepts writes", || {
            node.skein(&["put", "a", "b"]).code == 0
        });
        let identities = node.skein(&["identity", "list", "-o", "json"]).ok();
        assert_eq!(identities.stdout.contains("\"n3\""), has_agent);
    }
    node.skein(&["snapshot", "save", &file, "--force"]).ok();
    test_restore(&file, &key).ok();
}

#[test]
fn every_kind_of_snapshot_uses_the_key_without_the_built_in_ca() {
    real_timeouts();
    let mesh = Mesh::prepare(1);
    let [key, file, dir] = ["key", "snapshot", "scheduled"].map(|name| path(&mesh, name));
    let mut mesh = mesh.with(&["--snapshot-dir", &dir]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    mesh.apply(&config(&mesh, &mesh.nodes[0]));
    assert_reports(
        &mesh.skein(&["snapshot", "save", &file]).exits(1),
        "no recovery key",
    );
    let data_keys = mesh.nodes[0].data.join("data-keys");
    let access = ["--data-key-file", data_keys.to_str().unwrap()];
    create_key(&mesh, &key, &access).ok();
    assert_reports(
        &test_restore(&file, &key).exits(3),
        "without a recovery key",
    );

    let save = [&["snapshot", "save", &file, "--force"][..], &access].concat();
    mesh.skein_with_input(&save, PASSPHRASE).ok();
    let edited = format!("\u{feff}{}\r\n", fs::read_to_string(&key).unwrap().trim());
    let status = ["snapshot", "status", &file, "--recovery-key-file", "-"];
    skein_with_input(&status, edited.as_bytes()).ok();
    if !is_missing() {
        let file = path(&mesh, "etcdctl");
        let mut etcdctl = Command::new("etcdctl");
        etcdctl.env("ETCDCTL_API", "3");
        etcdctl.args(["--endpoints", &mesh.endpoints(), "snapshot", "save", &file]);
        CommandOutput::from(etcdctl.output().unwrap()).ok();
        test_restore(&file, &key).ok();
    }
    until(
        "a scheduled snapshot has the key, before the interval ends",
        || {
            let files = fs::read_dir(&dir).into_iter().flatten();
            let newest = files.map(|entry| entry.unwrap().path()).max();
            newest.is_some_and(|newest| fs::copy(newest, &file).is_ok())
                && test_restore(&file, &key).stdout.contains("recovery key")
        },
    );
    let node = &mut mesh.nodes[0];
    destroy(node);
    restore(node, &file, &["--recovery-key-file", &key]).ok();
    node.start();
    until("the Secret is served", || serves_secret(node));
}

#[test]
fn a_key_is_set_only_with_access_to_the_data_keys_and_never_by_accident() {
    let mesh = Mesh::start(1);
    mesh.apply(&config(&mesh, &mesh.nodes[0]));
    let [first, second, file, copy] =
        ["first", "second", "snapshot", "copy"].map(|name| path(&mesh, name));
    let show = || mesh.skein(&["snapshot", "key", "show", "-o", "json"]);
    let data_keys = mesh.nodes[0].data.join("data-keys");
    fs::copy(&data_keys, &copy).unwrap();
    assert_reports(
        &mesh.skein(&["secret", "rotate-key"]).ok(),
        "no recovery key",
    );
    assert_reports(&create_key(&mesh, &first, &[]).exits(1), "--data-key-file");
    let stale = create_key(&mesh, &first, &["--data-key-file", &copy]);
    assert_reports(&stale.exits(1), "obsolete");
    show().exits(4);

    let replace = ["--data-key-file", data_keys.to_str().unwrap(), "--replace"];
    let created = create_key(&mesh, &first, &replace[..2]).ok().json();
    assert_eq!(
        fs::metadata(&first).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert_reports(
        &create_key(&mesh, &second, &replace[..2]).exits(3),
        "--replace",
    );
    assert_reports(&create_key(&mesh, &first, &replace).exits(1), "exists");
    assert_eq!(show().ok().json(), created);
    let saved = mesh
        .skein(&["snapshot", "save", &file, "-o", "json"])
        .ok()
        .json();
    assert_eq!(saved["recovery_key"], created["recovery_key"]);
    assert_eq!(saved["warning"], Value::Null);

    let replaced = create_key(&mesh, &second, &replace).ok().json();
    assert_eq!(show().ok().json(), replaced);
    test_restore(&file, &first).ok();
    assert_reports(&test_restore(&file, &second).exits(3), "wrong recovery key");
    assert_reports(&test_restore(&file, &file).exits(1), "not a recovery key");
}

#[test]
fn a_new_ca_restores_all_that_is_not_secret() {
    real_timeouts();
    const INTERNAL: &str = "\
{kind: Listener, name: internal, protocol: http, bind: ':8444', tls: internal}
---
{kind: VirtualHost, name: internal, listeners: [internal], domains: [a.example],
 routes: [{respond: {status: 200}}]}";
    let mut mesh = SecureMesh::start(1);
    let (admin, config) = (mesh.login("admin"), config(&mesh, &mesh.nodes[0]));
    mesh.apply(&config);
    mesh.apply(INTERNAL);
    let wait_for_certificate = |mesh: &Mesh| {
        let get = ["get", "/skein/internal/certificates/issued/", "--prefix"];
        until("a certificate is issued", || {
            mesh.skein(&get).stdout.contains("a.example")
        });
    };
    wait_for_certificate(&mesh);
    mesh.skein(&["put", "a", "kept"]).ok();
    // A new CA discards the agents, so the restore needs no decision about them.
    let agent = mesh.add_agent(&[]);
    mesh.nodes.remove(agent).kill();
    let [lost_key, key, file] = ["lost", "key", "snapshot"].map(|name| path(&mesh, name));
    create_key(&mesh, &lost_key, &[]).ok();
    mesh.skein_with_input(&["snapshot", "save", &file, "--with-keys"], PASSPHRASE)
        .ok();
    destroy(&mut mesh.nodes[0]);

    let report = restore(&mesh.nodes[0], &file, &["--new-ca"]).ok().json();
    assert_eq!(report["secrets_without_key"], json!(["Secret/shop"]));
    let lost = &report["lost"];
    let identities = lost["identities"].to_string();
    assert!(
        identities.contains("\"admin/") && identities.contains("\"agent/n2"),
        "{identities}"
    );
    assert_ne!(lost["tokens"], json!([]));
    assert_eq!(lost["records"][0], "certificates/internal-root");
    mesh.nodes[0].start();
    wait_for_certificate(&mesh);
    assert!(mesh.skein(&["get", "a"]).ok().stdout.contains("kept"));
    admin.skein(&["get", "a"]).exits(1);
    let unrelated = "{kind: Cluster, name: other, endpoints: ['127.0.0.1:1']}";
    mesh.try_apply(unrelated, &[]).ok();
    create_key(&mesh, &key, &[]).ok();
    let save = ["snapshot", "save", &file, "--force", "--timeout", "30s"];
    assert_reports(&mesh.skein(&save).exits(1), "Secret/shop");
    assert_reports(&test_restore(&file, &key).exits(3), "Secret/shop");

    mesh.apply(&config);
    mesh.skein(&["config", "rollback", "2", "--wait"]).ok();
    until("the Secret is served", || serves_secret(&mesh.nodes[0]));
    mesh.add_server();
    mesh.login("admin").skein(&save).ok();
    test_restore(&file, &key).ok();
}
