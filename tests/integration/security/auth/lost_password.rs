//! Resetting a lost root password from a data directory or from a snapshot.

use super::{CLUSTER, add_ann, enable, run_as};
use crate::harness::{Mesh, real_timeouts, skein, until};

/// Starts a mesh with a key, config, auth and the user `ann`, and writes a new root password file.
fn start(count: usize) -> (Mesh, String) {
    let mesh = Mesh::start(count);
    mesh.skein(&["put", "shop/1", "kept"]).ok();
    mesh.apply(CLUSTER);
    enable(&mesh);
    add_ann(&mesh);
    let file = mesh.dir.path().join("new.password");
    std::fs::write(&file, "renewed\n").expect("written");
    (mesh, file.display().to_string())
}

/// Checks that the node has all data, and that only root's password has changed.
fn assert_reset(mesh: &Mesh, index: usize) {
    let node = &mesh.nodes[index];
    until("root authenticates with the new password", || {
        let get = ["config", "get", "Cluster/api", "--user", "root:renewed"];
        node.skein(&get).code == 0
    });
    let get = |user| node.skein(&["get", "shop/1", "--user", user]);
    assert_eq!(get("ann:s3cret").ok().stdout, "kept\n");
    assert!(
        get("root:r00t")
            .exits(1)
            .stderr
            .contains("authentication failed")
    );
    let anonymous = node.skein(&["get", "shop/1"]).exits(1);
    assert!(anonymous.stderr.contains("user name is empty"));
}

#[test]
fn recover_resets_the_password_once_every_node_is_stopped() {
    real_timeouts();
    let (mut mesh, password) = start(3);
    // A linearizable read brings the first node up to date.
    mesh.nodes[0]
        .skein(&["user", "list", "--user", "root:r00t"])
        .ok();
    mesh.nodes[0].stop();
    let dir = mesh.nodes[0].data.display().to_string();
    let reset = ["--reset-root-password", &password, "--yes", "-o", "json"];
    let recover = [&["recover", "--data-dir", &dir][..], &reset].concat();
    let refused = skein(&recover).exits(3);
    assert!(
        refused.stderr.contains("stop every node"),
        "{}",
        refused.stderr
    );

    for node in &mut mesh.nodes[1..] {
        node.stop();
    }
    let report = skein(&recover).ok().json();
    assert_eq!(report["recovered"]["root_password_reset"], true);
    mesh.nodes[0].start();
    assert_reset(&mesh, 0);
    std::fs::remove_dir_all(&mesh.nodes[1].data).expect("removed");
    mesh.nodes[1].start();
    assert_reset(&mesh, 1);
}

#[test]
fn restore_resets_the_password() {
    let (old, password) = start(1);
    let file = old.dir.path().join("a.skein").display().to_string();
    run_as(&old, "root:r00t", &["snapshot", "save", &file]).ok();
    let mut mesh = Mesh::prepare(1);
    let dir = mesh.nodes[0].data.display().to_string();
    let restore = ["snapshot", "restore", &file, "--data-dir", &dir];
    let restored = skein(&[&restore[..], &["--reset-root-password", &password]].concat()).ok();
    assert!(
        restored.stdout.contains("root password was reset"),
        "{}",
        restored.stdout
    );
    mesh.nodes[0].start();
    assert_reset(&mesh, 0);
}
