//! The commands for changes against real nodes: files in git, the editor, and live progress.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::json;

use crate::harness::{CommandOutput, Mesh, command, real_timeouts};

fn cluster(name: &str) -> String {
    format!("---\nkind: Cluster\nname: {name}\nendpoints: [\"127.0.0.1:81\"]\n")
}

#[test]
fn an_edit_keeps_the_owner_and_a_concurrent_change_and_can_be_rolled_back() {
    let mesh = Mesh::start(1);
    let prune = ["--owner", "git", "--prune"];
    let files = cluster("a") + &cluster("b");
    mesh.try_apply(&files, &prune).ok();
    // The same owner in another namespace leaves these alone.
    let elsewhere = [&prune[..], &["--namespace", "test"]].concat();
    mesh.try_apply(&cluster("a"), &elsewhere).ok();

    let (binary, endpoints) = (env!("CARGO_BIN_EXE_skein"), mesh.endpoints());
    let editor = format!("'{binary}' config delete Cluster/test/a >&2 && sed -i 0,/:81/s//:82/");
    let mut edit = command();
    edit.args(["config", "edit", "-m", "Move a", "-o", "json"]);
    edit.env("SKEIN_ENDPOINTS", endpoints).env("VISUAL", editor);
    let edited = edit.env("TMPDIR", mesh.dir.path()).output().unwrap();
    let version = CommandOutput::from(edited).ok().json()["config_revision"].clone();

    let shown = mesh.skein(&["config", "show", "--full", "-o", "json"]);
    let shown = shown.ok().json();
    assert_eq!(
        (&shown["version"], &shown["message"]),
        (&version, &json!("Move a"))
    );
    assert_eq!(shown["resource_count"], 1);
    assert_eq!(shown["changes"][0]["after"]["owner"], "git");
    assert_eq!(shown["config"].as_array().unwrap().len(), 2);

    mesh.skein(&["config", "rollback"]).ok();
    let again = mesh.try_apply(&files, &prune).ok();
    assert!(
        again.stdout.ends_with(": 2 unchanged\n"),
        "{}",
        again.stdout
    );
}

#[test]
fn progress_continues_when_the_only_endpoint_was_the_leader_and_dies() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    mesh.apply("kind: RolloutPolicy\nbake: 2s\nmin_requests: 0\n");
    let (leader, file) = (mesh.leader(), mesh.dir.path().join("cluster.yaml"));
    std::fs::write(&file, cluster("a")).unwrap();
    let mut apply = command();
    apply.args([
        "apply",
        "--rollout",
        "--endpoints",
        &mesh.nodes[leader].client(),
    ]);
    apply.arg("-f").arg(file);
    let mut apply = apply
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut progress = Vec::new();
    for line in BufReader::new(apply.stderr.take().unwrap()).lines() {
        let line = line.unwrap();
        if line.starts_with("stage 1 ") && line.ends_with("started") {
            mesh.nodes[leader].kill();
        }
        progress.push(line);
    }
    assert!(apply.wait().unwrap().success(), "{progress:#?}");
    assert_eq!(mesh.running().count(), 2, "{progress:#?}");
    let is_done = |line: &String| line.contains("runs on all nodes");
    assert!(progress.iter().any(is_done), "{progress:#?}");
}
