//! Disaster recovery: restoring from a snapshot, repairing damaged disks, and recovering from a
//! lost quorum.

use std::io::Write;
use std::process::Stdio;

use serde_json::Value;
use store_client::{Client, ClientOptions};

use crate::harness::{CommandOutput, Mesh, Node, WAIT_TIMEOUT, real_timeouts, skein, until};

const CLUSTER: &str = "kind: Cluster\nname: web\nendpoints: [\"127.0.0.1:1\"]\n";

/// Writes the numbers from 0 to 19 in order, each to the key that `key_of` returns for it.
#[tokio::main(flavor = "current_thread")]
async fn put_numbers(mesh: &Mesh, key_of: fn(usize) -> String) {
    let options = ClientOptions {
        deadline: WAIT_TIMEOUT,
        ..ClientOptions::default()
    };
    let client =
        Client::new(mesh.nodes.iter().map(Node::client), options).expect("valid endpoints");
    for number in 0..20 {
        let put = client.keys().put(key_of(number), number.to_string());
        Box::pin(put).await.expect("written");
    }
}

/// Writes keys with history, and config.
fn fill(mesh: &Mesh) {
    put_numbers(mesh, |number| format!("k/{}", number % 6));
    mesh.skein(&["del", "k/5"]).ok();
    mesh.apply(CLUSTER);
}

/// Returns all keys of the node's local copy, with their revisions.
fn rows(node: &Node) -> Value {
    let all = node.skein(&["get", "", "--prefix", "--local", "-o", "json"]);
    all.ok().json()
}

fn voters(node: &Node) -> usize {
    let members = node.skein(&["member", "list", "-o", "json"]);
    let members = (members.code == 0).then(|| members.json());
    let members = members.unwrap_or_default();
    let members = members["members"].as_array().cloned().unwrap_or_default();
    members
        .iter()
        .filter(|member| member["role"] != "learner")
        .count()
}

fn recover(node: &Node, more: &[&str]) -> CommandOutput {
    let dir = node.data.to_str().expect("UTF-8");
    skein(&[&["recover", "--data-dir", dir, "-o", "json"], more].concat())
}

fn mesh_id(node: &Node) -> String {
    let status = node.status().expect("a status");
    status["mesh_id"].as_str().expect("a mesh id").to_owned()
}

#[test]
fn restores_a_three_node_mesh_from_a_snapshot() {
    let (file, before, old, dir) = {
        let mesh = Mesh::start(3);
        fill(&mesh);
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("a.skein");
        let name = file.to_str().expect("UTF-8").to_owned();
        mesh.skein(&["snapshot", "save", &name]).ok();
        let leader = &mesh.nodes[mesh.leader()];
        (name, rows(leader), mesh_id(leader), dir)
    };
    let mut mesh = Mesh::prepare(3);
    let data = mesh.nodes[0].data.to_str().expect("UTF-8").to_owned();
    let restored = skein(&[
        "snapshot",
        "restore",
        &file,
        "--data-dir",
        &data,
        "-o",
        "json",
    ]);
    let restored = restored.ok().json();
    assert_eq!(restored["revision"], before["revision"]);
    assert_eq!(restored["restored_mesh_id"], Value::from(old.clone()));
    // A second restore fails, because the directory is no longer empty.
    let twice = skein(&["snapshot", "restore", &file, "--data-dir", &data]).exits(1);
    assert!(twice.stderr.contains("not empty"), "{}", twice.stderr);

    // All nodes have --bootstrap-expect, but the two empty ones join the restored mesh.
    for node in &mut mesh.nodes {
        node.start();
    }
    mesh.wait_formed();
    until("all three are voters", || {
        mesh.nodes.iter().all(|node| voters(node) == 3)
    });
    mesh.wait_synced();
    for node in &mesh.nodes {
        until("the node has all keys", || {
            rows(node)["rows"] == before["rows"]
        });
        assert_ne!(mesh_id(node), old);
    }
    // The revisions that lost writes may have had are skipped, and the history is available.
    let put = mesh.skein(&["put", "after", "1", "-o", "json"]).ok().json();
    let [last, first] =
        [&before["revision"], &restored["new_revision"]].map(|it| it.as_i64().unwrap());
    assert_eq!(put["revision"], first + 1);
    let lost = mesh.skein(&["get", "k/0", "--rev", &(last + 1_000_000).to_string()]);
    assert!(lost.stderr.contains("compacted"), "{}", lost.stderr);
    // The previous release can read a history with a gap.
    let previous = model::Version::CURRENT.previous().unwrap().to_string();
    mesh.skein(&["downgrade", "validate", &previous]).ok();
    let past = mesh.skein(&["get", "k/0", "--rev", "2"]).ok();
    assert_eq!(past.stdout, "0\n");
    mesh.skein(&["config", "get", "Cluster", "web"]).ok();
    drop(dir);
}

#[test]
fn an_interrupted_restore_is_detected_and_can_be_repeated() {
    let mesh = Mesh::start(1);
    fill(&mesh);
    let file = mesh.dir.path().join("a.skein");
    let file = file.to_str().expect("UTF-8");
    mesh.skein(&["snapshot", "save", file]).ok();
    let mut later = Mesh::prepare(1);
    let data = later.nodes[0].data.clone();
    // Simulate a restore that was killed halfway.
    std::fs::create_dir(&data).expect("made");
    std::fs::write(data.join("UNFINISHED"), "").expect("written");
    std::fs::write(data.join("identity"), "half").expect("written");
    let refused = later.nodes[0].run_to_exit().exits(1);
    assert!(refused.stderr.contains("UNFINISHED"), "{}", refused.stderr);
    let data = data.to_str().expect("UTF-8");
    let report = skein(&["snapshot", "restore", file, "--data-dir", data])
        .ok()
        .stdout;
    assert!(report.contains("--snapshot-dir"), "{report}");
    later.nodes[0].start();
    later.wait_formed();
    assert_eq!(rows(&later.nodes[0])["rows"], rows(&mesh.nodes[0])["rows"]);
}

/// Flips one bit every `every` bytes in the files of a stopped node's subdirectory.
fn flip(node: &Node, directory: &str, every: usize) {
    for entry in std::fs::read_dir(node.data.join(directory)).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_file() {
            let mut bytes = std::fs::read(&path).expect("read");
            let written = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            let hit = bytes[..written].iter_mut().skip(every / 2).step_by(every);
            hit.for_each(|byte| *byte ^= 4);
            std::fs::write(&path, bytes).expect("written");
        }
    }
}

#[test]
fn a_member_with_a_damaged_disk_recovers_automatically() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    fill(&mesh);
    let damaged = (mesh.leader() + 1) % 3;
    assert!(mesh.nodes[damaged].stop().success());
    flip(&mesh.nodes[damaged], "rows", 500);
    mesh.nodes[damaged].start();
    mesh.wait_formed();
    let before = rows(&mesh.nodes[(damaged + 1) % 3]);
    until("the node has all keys", || {
        rows(&mesh.nodes[damaged])["rows"] == before["rows"]
    });
    let log = mesh.nodes[damaged].log();
    assert!(log.contains("recovered from corruption on disk"), "{log}");

    assert!(mesh.nodes[damaged].stop().success());
    flip(&mesh.nodes[damaged], "wal", 500);
    assert_rejoins(&mut mesh, damaged);
}

/// Starts a node that has lost data, and asserts that it rejoins as a new member.
fn assert_rejoins(mesh: &mut Mesh, damaged: usize) {
    mesh.nodes[damaged].start();
    mesh.skein(&["put", "meanwhile", "1"]).ok();
    until("the node rejoins as a new member", || {
        mesh.nodes[damaged]
            .log()
            .contains("rejoining the mesh as a new member")
    });
    mesh.wait_formed();
    until("the node is a voter again", || {
        mesh.nodes.iter().all(|node| voters(node) == 3)
    });
    let now = rows(&mesh.nodes[(damaged + 1) % 3]);
    until("the node has all keys", || {
        rows(&mesh.nodes[damaged])["rows"] == now["rows"]
    });
}

#[test]
fn a_member_with_a_purged_log_and_damaged_state_rejoins_as_a_new_member() {
    real_timeouts();
    let mut mesh = Mesh::prepare(3).with(&["--wal-segment-size", "16KiB"]);
    mesh.nodes.iter_mut().for_each(Node::start);
    mesh.wait_formed();
    fill(&mesh);
    let damaged = (mesh.leader() + 1) % 3;
    let log = mesh.nodes[damaged].data.join("wal");
    let files = || std::fs::read_dir(&log).expect("a directory");
    let first = files().map(|file| file.expect("a file").path()).min();
    let first = first.expect("a log");
    until("its log was purged", || {
        mesh.skein(&["put", "large", &"x".repeat(10_000)]).ok();
        !first.exists()
    });
    assert!(mesh.nodes[damaged].stop().success());
    flip(&mesh.nodes[damaged], "rows", 500);
    flip(&mesh.nodes[damaged], "snapshots", 500);
    assert_rejoins(&mut mesh, damaged);
    let output = mesh.nodes[damaged].log();
    assert!(output.contains("there is a gap before the log"), "{output}");
}

#[test]
fn a_single_node_with_a_damaged_log_recovers_its_applied_state() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    fill(&mesh);
    let before = rows(&mesh.nodes[0]);
    // After a clean shutdown, the backend has everything.
    assert!(mesh.nodes[0].stop().success());
    let needless = recover(&mesh.nodes[0], &["--yes"]).exits(3);
    assert!(
        needless.stderr.contains("quorum is not lost"),
        "{}",
        needless.stderr
    );
    flip(&mesh.nodes[0], "wal", 500);
    // Simulate a start that was interrupted while it read the backend.
    std::fs::write(mesh.nodes[0].data.join("rows.opening"), "").unwrap();
    let recovered = recover(&mesh.nodes[0], &["--yes"]).ok().json();
    assert!(recovered["log_error"].is_string(), "{recovered}");
    mesh.nodes[0].start();
    mesh.wait_formed();
    assert_eq!(rows(&mesh.nodes[0])["rows"], before["rows"]);
    mesh.skein(&["put", "after", "1"]).ok();
}

#[test]
fn a_mesh_that_lost_its_quorum_is_recovered_from_one_disk() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    fill(&mesh);
    let leader = mesh.leader();
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    let old = mesh_id(&mesh.nodes[leader]);

    // Recovery is refused while the node runs, and while the others have a quorum.
    let running = recover(&mesh.nodes[leader], &["--yes"]).exits(1);
    assert!(running.stderr.contains("in use"), "{}", running.stderr);
    assert!(mesh.nodes[leader].stop().success());
    let lives = recover(&mesh.nodes[leader], &["--yes"]).exits(3);
    assert!(
        lives.stderr.contains("quorum is not lost"),
        "{}",
        lives.stderr
    );
    mesh.nodes[first].kill();
    let one_lives = recover(&mesh.nodes[leader], &["--yes"]).exits(3);
    let output = one_lives.stderr;
    assert!(output.contains("quorum is not lost"), "{output}");
    mesh.nodes[leader].start();
    mesh.wait_formed();
    put_numbers(&mesh, |number| format!("late/{number}"));
    // With two members left, both have every acknowledged write.
    let before = rows(&mesh.nodes[leader]);
    mesh.nodes[leader].kill();
    mesh.nodes[second].kill();
    for lost in [first, second] {
        std::fs::remove_dir_all(&mesh.nodes[lost].data).expect("a disk is lost");
    }

    let shown = recover(&mesh.nodes[leader], &[]).exits(3);
    assert!(shown.stderr.contains("--yes"), "{}", shown.stderr);
    assert_eq!(shown.json()["voters"].as_array().map(Vec::len), Some(3));
    let recovered = recover(&mesh.nodes[leader], &["--yes"]).ok().json();
    assert_eq!(recovered["mesh_id"], Value::from(old.clone()));
    assert_ne!(recovered["recovered"]["mesh_id"], Value::from(old.clone()));
    let backup_dir = &recovered["recovered"]["backup_dir"];
    assert!(backup_dir.is_string());
    for node in &mut mesh.nodes {
        node.start();
    }
    mesh.wait_formed();
    until("all three are voters", || {
        mesh.nodes.iter().all(|node| voters(node) == 3)
    });
    for node in &mesh.nodes {
        until("the node has all keys", || {
            rows(node)["rows"] == before["rows"]
        });
        assert_ne!(mesh_id(node), old);
    }
    mesh.skein(&["put", "after", "1", "--timeout", "20s"]).ok();
}

/// Runs `skein recover` on a pseudo-terminal and types `reply`. Returns `None` if `script` is not
/// installed.
fn recover_at_a_terminal(node: &Node, reply: &str) -> Option<CommandOutput> {
    let binary = skein::command().get_program().to_owned();
    let binary = binary.to_str().expect("UTF-8").to_owned();
    let command = format!("{binary} recover --data-dir {}", node.data.display());
    let mut script = std::process::Command::new("script");
    script.args(["--quiet", "--return", "--command", &command, "/dev/null"]);
    let child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let Ok(mut child) = child else {
        testkit::skip("`script` is not in PATH");
        return None;
    };
    let mut typed = child.stdin.take().expect("piped");
    writeln!(typed, "{reply}").expect("typed");
    // Keep standard input open until the command exits, to avoid a hangup.
    let output = std::thread::spawn(move || child.wait_with_output());
    let result = output.join().expect("it ran").expect("its output").into();
    drop(typed);
    Some(result)
}

#[test]
fn recover_asks_for_confirmation_on_a_terminal() {
    real_timeouts();
    let mut mesh = Mesh::start(2);
    mesh.skein(&["put", "a", "1"]).ok();
    for node in &mut mesh.nodes {
        node.kill();
    }
    let kept = |node: &Node| {
        let mut entries = std::fs::read_dir(&node.data).expect("a directory");
        entries.any(|entry| {
            let name = entry.expect("an entry").file_name();
            name.to_string_lossy().starts_with("before-recovery-")
        })
    };
    let Some(refused) = recover_at_a_terminal(&mesh.nodes[0], "y") else {
        return;
    };
    let message = refused.exits(3).stdout;
    assert!(
        message.contains("Type yes:") && message.contains("nothing was changed"),
        "{message}"
    );
    assert!(!kept(&mesh.nodes[0]));
    let agreed = recover_at_a_terminal(&mesh.nodes[0], "yes").expect("it exists");
    let message = agreed.ok().stdout;
    assert!(
        message.contains("the only member of the new mesh"),
        "{message}"
    );
    assert!(kept(&mesh.nodes[0]));
    mesh.nodes[0].start();
    until("it serves alone", || {
        let got = mesh.nodes[0].skein(&["get", "a", "--timeout", "2s"]);
        got.code == 0 && got.stdout == "1\n"
    });
}

#[test]
fn a_backend_older_than_the_log_is_rebuilt_and_logged() {
    real_timeouts();
    const MESSAGE: &str = "the backend is behind the log";
    let mut mesh = Mesh::start(1);
    fill(&mesh);
    let (kept, aside) = (
        mesh.nodes[0].data.join("rows"),
        mesh.dir.path().join("aside"),
    );
    assert!(mesh.nodes[0].stop().success());
    let mut copy = std::process::Command::new("cp");
    assert!(
        copy.arg("-R")
            .args([&kept, &aside])
            .status()
            .unwrap()
            .success()
    );
    mesh.nodes[0].start();
    mesh.wait_formed();
    assert!(!mesh.nodes[0].log().contains(MESSAGE));
    mesh.skein(&["put", "late", "comer"]).ok();
    let before = rows(&mesh.nodes[0]);

    assert!(mesh.nodes[0].stop().success());
    std::fs::remove_dir_all(&kept).unwrap();
    std::fs::rename(&aside, &kept).unwrap();
    mesh.nodes[0].start();
    mesh.wait_formed();
    assert_eq!(mesh.skein(&["get", "late"]).ok().stdout, "comer\n");
    assert_eq!(rows(&mesh.nodes[0])["rows"], before["rows"]);
    let log = mesh.nodes[0].log();
    assert!(log.contains(MESSAGE), "{log}");
}
