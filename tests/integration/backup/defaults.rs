//! Backups with no options: from `init` to a restore, with and without a terminal.

use std::fs;
use std::process::{Command, Stdio};

use super::recovery_key::{assert_reports, create_key, path, restore, test_restore};
use super::secure_mesh::{config, destroy, serves_secret};
use crate::harness::{Lines, Mesh, Node, SecureMesh, command, real_timeouts, until};

const KEY_PREFIX: &str = "skein_recovery1_";

/// A pseudo-terminal, and what it shows.
struct Terminal {
    device: String,
    screen: Lines,
}

impl Terminal {
    fn open() -> Option<Self> {
        if Command::new("script").arg("--version").output().is_err() {
            testkit::skip("`script` is not in PATH");
            return None;
        }
        let mut script = Command::new("script");
        script.args([
            "--quiet",
            "--flush",
            "--command",
            "tty; exec cat",
            "/dev/null",
        ]);
        let screen = Lines::spawn(script.stdin(Stdio::piped()));
        let device = screen.next();
        Some(Self { device, screen })
    }

    /// Starts `node` with its standard output here, and returns the recovery key that it shows.
    fn start(&self, node: &mut Node) -> String {
        node.start_after(&format!("exec >{}", self.device));
        loop {
            let line = self.screen.next();
            if line.contains(KEY_PREFIX) {
                return line.trim().to_owned();
            }
        }
    }
}

fn unfounded() -> SecureMesh {
    let mut mesh = SecureMesh::unfounded(Mesh::empty(), &[]);
    let node = mesh.prepare(&["init"]);
    mesh.nodes.push(node);
    mesh
}

/// Whether a data directory, a log or a snapshot of `mesh` contains `text`.
fn has_stored(mesh: &Mesh, text: &str) -> bool {
    let mut grep = Command::new("grep");
    grep.args(["-rqsF", text]).arg(mesh.dir.path());
    grep.status().unwrap().success()
}

#[track_caller]
fn assert_only_the_first_key_needs_no_replace(mesh: &Mesh) {
    let first = create_key(mesh, &path(mesh, "first"), &[]).ok().json();
    assert_reports(
        &create_key(mesh, &path(mesh, "second"), &[]).exits(3),
        "--replace",
    );
    let shown = mesh.skein(&["snapshot", "key", "show", "-o", "json"]);
    assert_eq!(shown.ok().json(), first);
}

#[test]
fn the_key_that_init_shows_restores_the_secrets_and_the_ca() {
    real_timeouts();
    let Some(terminal) = Terminal::open() else {
        return;
    };
    let mut mesh = unfounded();
    let shown = terminal.start(&mut mesh.nodes[0]);
    mesh.wait_formed();
    mesh.apply(&config(&mesh, &mesh.nodes[0]));
    let admin = mesh.login("admin");
    let [key, file] = ["key", "snapshot"].map(|name| path(&mesh, name));
    let saved = mesh.skein(&["snapshot", "save", &file]).ok();
    assert!(!saved.stderr.contains("warning"), "{}", saved.stderr);
    assert!(has_stored(&mesh, "over TLS") && !has_stored(&mesh, &shown));
    let bytes = fs::read(&file).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("PRIVATE KEY"));

    let node = &mut mesh.nodes[0];
    destroy(node);
    assert_reports(&restore(node, &file, &[]).exits(3), "--recovery-key-file");
    fs::write(&key, shown).unwrap();
    restore(node, &file, &["--recovery-key-file", &key]).ok();
    node.start();
    until("the Secret is served", || serves_secret(node));
    until("a login of the old CA works", || {
        admin.skein(&["put", "a", "b"]).code == 0
    });
    assert_only_the_first_key_needs_no_replace(&mesh);
}

#[test]
fn init_shows_a_key_for_the_mesh_of_serve() {
    let Some(terminal) = Terminal::open() else {
        return;
    };
    let mut mesh = unfounded();
    let node = &mut mesh.nodes[0];
    let mut serve = command();
    serve
        .args(["serve", "--name", &node.name, "--data-dir"])
        .arg(&node.data);
    let [listen, target] = [8080, 3000].map(|port| node.address(port).to_string());
    let mut site = Lines::spawn(serve.args(["--listen", &listen, &target]));
    assert!(site.next().starts_with("Serving"));
    site.terminate();
    assert!(site.ended().success());

    let shown = terminal.start(node);
    let [key, file] = ["key", "snapshot"].map(|name| path(&mesh, name));
    until("a snapshot has its keys", || {
        mesh.skein(&["snapshot", "save", &file, "--force"]).code == 0
    });
    assert!(!has_stored(&mesh, &shown));
    fs::write(&key, shown).unwrap();
    test_restore(&file, &key).ok();
    assert_only_the_first_key_needs_no_replace(&mesh);
}

#[test]
fn without_a_terminal_there_is_no_key_and_a_save_fails_until_the_keys_are_kept() {
    let mesh = SecureMesh::start(1);
    let node = &mesh.nodes[0];
    assert!(node.access_log().contains("skein snapshot key create"));
    assert!(!has_stored(&mesh, KEY_PREFIX));
    mesh.skein(&["snapshot", "key", "show"]).exits(4);

    let [key, file, copy] = ["key", "snapshot", "copy"].map(|name| path(&mesh, name));
    let save = ["snapshot", "save", &file, "--force"];
    let failed = mesh.skein(&save).exits(1);
    assert_eq!(failed.stdout, "");
    assert_reports(&failed, "skein snapshot key create");
    // The file is complete, for a user who has the data keys after all.
    let data_keys = node.data.join("data-keys");
    let mut restore = command();
    restore.args(["snapshot", "restore", &file, "--data-dir", &copy]);
    let restored = restore
        .arg("--data-key-file")
        .arg(data_keys)
        .output()
        .unwrap();
    assert!(restored.status.success(), "{restored:?}");
    mesh.skein(&[&save[..], &["--keys-kept-separately"]].concat())
        .ok();

    create_key(&mesh, &key, &[]).ok();
    mesh.skein(&save).ok();
    test_restore(&file, &key).ok();
}
