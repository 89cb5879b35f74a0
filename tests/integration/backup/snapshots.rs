//! Manual and scheduled snapshots of a running mesh.

use crate::harness::{Mesh, real_timeouts, until};

/// Lists the file names in a directory.
fn names(dir: &std::path::Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).expect("a directory");
    entries
        .map(|entry| entry.expect("an entry").file_name())
        .map(|name| name.into_string().expect("UTF-8"))
        .collect()
}

#[test]
fn a_snapshot_is_saved_from_any_live_node() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    for (key, value) in [("a", "1"), ("a", "2"), ("b", "3")] {
        mesh.skein(&["put", key, value]).ok();
    }
    mesh.apply("kind: Cluster\nname: web\nendpoints: [\"127.0.0.1:1\"]\n");
    let directory = mesh.dir.path().join("backup");
    std::fs::create_dir(&directory).expect("made");
    let file = directory.join("a.skein");
    let file = file.to_str().expect("UTF-8");
    mesh.nodes[0].kill();
    let saved = mesh.skein(&["snapshot", "save", file, "-o", "json", "--timeout", "20s"]);
    let saved = saved.ok().json();
    assert_eq!(
        (&saved["keys"], &saved["config_revision"]),
        (&3.into(), &1.into())
    );
    let revision = mesh.nodes[1].skein(&["get", "a", "-o", "json"]).ok().json();
    assert_eq!(saved["revision"], revision["revision"]);
    let status = crate::harness::skein(&["snapshot", "status", file, "-o", "json"]);
    assert_eq!(status.ok().json(), saved);
    assert_eq!(names(&directory), ["a.skein"]);

    // Without a quorum, no node can prove that its copy is current.
    mesh.nodes[1].kill();
    let last = directory.join("b.skein");
    let last = last.to_str().expect("UTF-8");
    let failed = mesh
        .skein(&["snapshot", "save", last, "--timeout", "5s"])
        .exits(1);
    assert!(failed.stderr.contains("--local"), "{}", failed.stderr);
    mesh.skein(&["snapshot", "save", last, "--local"]).ok();
}

#[test]
fn scheduled_snapshots_are_saved_and_pruned() {
    real_timeouts();
    let mut mesh = Mesh::prepare(1);
    let directory = mesh.dir.path().join("backup");
    let text = directory.to_str().expect("UTF-8").to_owned();
    let node = mesh.nodes.pop().expect("a node");
    let flags = [
        "--snapshot-dir",
        &text,
        "--snapshot-interval",
        "1s",
        "--snapshot-keep",
        "2",
    ];
    mesh.nodes.push(node.with(&flags));
    mesh.nodes[0].start();
    mesh.wait_formed();
    mesh.skein(&["put", "a", "1"]).ok();
    let whole = |name: &str| {
        let file = directory.join(name);
        let file = file.to_str().expect("UTF-8");
        let status = crate::harness::skein(&["snapshot", "status", file, "-o", "json"]);
        (status.code == 0).then(|| status.json())
    };
    let mut first = None;
    until(
        "the newest snapshot has the key, and the first is pruned",
        || {
            let names = if directory.exists() {
                names(&directory)
            } else {
                Vec::new()
            };
            let mut saved: Vec<_> = names
                .iter()
                .filter(|name| name.starts_with("n1-"))
                .collect();
            saved.sort();
            let Some(oldest) = saved.first() else {
                return false;
            };
            let first = first.get_or_insert_with(|| (*oldest).clone());
            let newest = saved.last().and_then(|name| whole(name));
            saved.len() == 2
                && !saved.contains(&&*first)
                && newest.is_some_and(|it| it["keys"] == 1)
        },
    );
    assert!(mesh.nodes[0].metric("skein_snapshot_saved_unix_seconds ") > 1e9);
    assert!(mesh.nodes[0].metric("skein_snapshot_failures ") < 1.0);
}

#[test]
fn a_failed_scheduled_snapshot_is_reported_and_harmless() {
    real_timeouts();
    let mut mesh = Mesh::prepare(1);
    let blocked = mesh.dir.path().join("file");
    std::fs::write(&blocked, "").expect("written");
    let directory = blocked.join("backup");
    let node = mesh.nodes.pop().expect("a node");
    mesh.nodes
        .push(node.with(&["--snapshot-dir", directory.to_str().expect("UTF-8")]));
    mesh.nodes[0].start();
    mesh.wait_formed();
    until("it counts the failure", || {
        mesh.nodes[0].metric("skein_snapshot_failures ") > 0.0
    });
    let log = mesh.nodes[0].log();
    assert!(log.contains("failed to save a scheduled snapshot"), "{log}");
    mesh.skein(&["put", "a", "1"]).ok();
}
