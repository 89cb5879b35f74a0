//! `skein snapshot`: cleanup after failures, and rejection of invalid files.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use model::{MeshId, NodeId};
use rustix::process::Signal;
use serde_json::Value;
use store_mvcc::{Command, Machine, Proposal, PutOp};
use store_raft::PendingArchive;

use crate::fake_node::{FakeNode, Script, StreamEnd};
use crate::{CommandOutput, finish, skein};

/// Builds a snapshot as a node would send it.
fn archive() -> Vec<u8> {
    archive_with(None)
}

fn archive_with(envelope: Option<Bytes>) -> Vec<u8> {
    let mut machine = Machine::new();
    for index in 0..4 {
        let put = PutOp {
            key: format!("key {index}").into(),
            value: vec![b'x'; 300_000].into(),
            ..PutOp::default()
        };
        let applied = machine.apply(&Proposal::new(Command::Put(put)));
        applied.result.unwrap();
    }
    let taken = UNIX_EPOCH + Duration::from_secs(1_000);
    let outgoing = PendingArchive::new(machine.image(), 9, Some(MeshId(7)), NodeId(3), taken);
    outgoing.with_envelope(envelope).write(Vec::new()).unwrap()
}

fn node(bytes: &[u8], ending: StreamEnd) -> FakeNode {
    let chunks = bytes.chunks(100_000).map(Bytes::copy_from_slice).collect();
    FakeNode::start(Script {
        snapshot: (chunks, ending),
        ..Script::default()
    })
}

/// Runs `skein snapshot save FILE` against these nodes.
fn save(file: &Path, nodes: &[&FakeNode], more: &[&str]) -> CommandOutput {
    let endpoints: Vec<_> = nodes.iter().map(|node| node.address.to_string()).collect();
    let file = file.to_str().unwrap();
    let arguments = ["snapshot", "save", file, "-o", "json"];
    let mut command = skein(&[&arguments, more].concat());
    finish(command.env("SKEIN_ENDPOINTS", endpoints.join(",")))
}

fn status(file: &Path) -> CommandOutput {
    let file = file.to_str().unwrap();
    finish(&mut skein(&["snapshot", "status", file, "-o", "json"]))
}

fn files(dir: &tempfile::TempDir) -> usize {
    fs::read_dir(dir.path()).unwrap().count()
}

#[test]
fn saves_the_snapshot_and_overwrites_only_with_force() {
    let (dir, bytes) = (tempfile::tempdir().unwrap(), archive());
    let file = dir.path().join("a.skein");
    let whole = node(&bytes, StreamEnd::End);
    let saved = save(&file, &[&whole], &[]);
    assert_eq!(saved.code, 0, "{}", saved.err);
    assert_eq!(fs::read(&file).unwrap(), bytes);
    let report = saved.json();
    let fields: [(&str, Value); 9] = [
        ("revision", 5.into()),
        ("config_revision", 0.into()),
        ("keys", 4.into()),
        ("leases", 0.into()),
        ("bytes", bytes.len().into()),
        ("taken_unix", 1_000.into()),
        ("mesh_id", "0000000000000007".into()),
        ("node_id", "0000000000000003".into()),
        ("written_by", env!("CARGO_PKG_VERSION").into()),
    ];
    for (field, expected) in fields {
        assert_eq!(report[field], expected, "{field}");
    }
    assert_eq!(status(&file).json(), report);
    assert_eq!(files(&dir), 1);

    let piped = save(Path::new("-"), &[&whole], &[]);
    assert_eq!(piped.code, 2, "{}", piped.err);
    assert!(piped.err.contains("name a file"), "{}", piped.err);

    let again = save(&file, &[&whole], &[]);
    assert_eq!(again.code, 1);
    assert!(again.err.contains("--force"), "{}", again.err);
    fs::write(&file, "old").unwrap();
    assert_eq!(save(&file, &[&whole], &["--force"]).code, 0);
    assert_eq!(fs::read(&file).unwrap(), bytes);
    assert_eq!(files(&dir), 1);
    let directory = save(dir.path(), &[&whole], &["--force"]);
    assert_eq!(directory.code, 2, "{}", directory.err);
}

#[test]
fn a_snapshot_that_lacks_a_data_key_is_saved_but_fails() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.skein");
    // The id of a recovery key, and what the server could not decrypt.
    let envelope = Bytes::from_static(b"\x0a\x02id\x1a\x09Secret/db");
    let server = node(&archive_with(Some(envelope)), StreamEnd::End);
    let saved = save(&file, &[&server], &[]);
    assert_eq!(saved.code, 1);
    let text = format!("{}{}", String::from_utf8_lossy(&saved.out), saved.err);
    assert!(text.contains("lacked the data key of Secret/db"), "{text}");
    assert_eq!(status(&file).code, 0);
}

#[test]
fn a_failed_download_is_removed_and_restarts_on_the_next_node() {
    let (dir, bytes) = (tempfile::tempdir().unwrap(), archive());
    let file = dir.path().join("a.skein");
    let half = node(&bytes[..500_000], StreamEnd::Stop);
    let failed = save(&file, &[&half], &[]);
    assert_eq!(failed.code, 1, "{}", failed.err);
    assert_eq!(failed.error()["kind"], "unreachable");
    assert!(failed.err.contains("server stopped"), "{}", failed.err);
    assert_eq!(files(&dir), 0);

    let whole = node(&bytes, StreamEnd::End);
    let saved = save(&file, &[&half, &whole], &[]);
    assert_eq!(saved.code, 0, "{}", saved.err);
    assert_eq!(fs::read(&file).unwrap(), bytes);
    assert_eq!(files(&dir), 1);

    // A node that stalls is abandoned too.
    let silent = node(&bytes[..500_000], StreamEnd::Stall);
    let file = dir.path().join("b.skein");
    let saved = save(&file, &[&silent, &whole], &["--timeout", "3s"]);
    assert_eq!(saved.code, 0, "{}", saved.err);
    assert_eq!(fs::read(&file).unwrap(), bytes);
}

#[test]
fn a_corrupt_or_truncated_download_is_discarded() {
    let (dir, bytes) = (tempfile::tempdir().unwrap(), archive());
    let file = dir.path().join("a.skein");
    let mut damaged = bytes.clone();
    damaged[700_000] ^= 1;
    for (bytes, word) in [(&damaged[..], "in block 3"), (&bytes[..500_000], "ends")] {
        let refused = save(&file, &[&node(bytes, StreamEnd::End)], &[]);
        assert_eq!(refused.code, 3, "{}", refused.err);
        assert!(refused.err.contains(word), "{}", refused.err);
        assert_eq!(files(&dir), 0);
    }
}

#[test]
fn an_interrupted_save_leaves_nothing() {
    let ended = signal_during_download(Signal::INT);
    assert_eq!(ended.status.code(), Some(1));
    let output = String::from_utf8(ended.stderr).unwrap();
    assert!(output.contains("SIGINT"), "{output}");
    assert_eq!(signal_during_download(Signal::KILL).status.code(), None);
}

/// Also checks that the directory stays empty.
fn signal_during_download(signal: Signal) -> std::process::Output {
    let (dir, bytes) = (tempfile::tempdir().unwrap(), archive());
    let file = dir.path().join("a.skein");
    let silent = node(&bytes[..500_000], StreamEnd::Stall);
    let mut command = skein(&[
        "snapshot",
        "save",
        file.to_str().unwrap(),
        "--timeout",
        "1h",
    ]);
    command.env("SKEIN_ENDPOINTS", silent.address.to_string());
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    // Wait until the download has started. Its file has no name yet.
    let started = || {
        let open = fs::read_dir(format!("/proc/{}/fd", child.id())).unwrap();
        let mut files = open.flatten().filter_map(|it| fs::metadata(it.path()).ok());
        files.any(|file| file.len() == 500_000)
    };
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while !started() {
        assert!(
            std::time::Instant::now() < deadline,
            "the download never started"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    let id = rustix::process::Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    rustix::process::kill_process(id, signal).unwrap();
    let ended = child.wait_with_output().unwrap();
    assert_eq!(files(&dir), 0);
    ended
}

#[test]
fn a_full_disk_leaves_nothing_and_names_the_file() {
    let (dir, bytes) = (tempfile::tempdir().unwrap(), archive());
    let file = dir.path().join("a.skein");
    let whole = node(&bytes, StreamEnd::End);
    // A file size limit makes writes fail like a full disk.
    let mut shell = std::process::Command::new("sh");
    shell
        .args(["-c", "trap '' XFSZ; ulimit -f 600; exec \"$0\" \"$@\""])
        .arg(env!("CARGO_BIN_EXE_skein"))
        .args(["snapshot", "save", file.to_str().unwrap()])
        .env("SKEIN_ENDPOINTS", whole.address.to_string());
    let failed = finish(&mut shell);
    assert_eq!(failed.code, 1, "{}", failed.err);
    assert!(failed.err.contains("a.skein"), "{}", failed.err);
    assert_eq!(files(&dir), 0);
}

#[test]
fn status_rejects_invalid_files_and_names_the_damage() {
    let (dir, bytes) = (tempfile::tempdir().unwrap(), archive());
    let file = dir.path().join("a.skein");
    let mut flipped = bytes.clone();
    flipped[300_000] ^= 1;
    for (bytes, code, word) in [
        (&flipped[..], 3, "in block 2, at offset 262"),
        (&bytes[..bytes.len() - 600], 3, "the file"),
        (b"something else altogether", 3, "not a Skein snapshot"),
        (b"", 3, "empty"),
    ] {
        fs::write(&file, bytes).unwrap();
        let refused = status(&file);
        assert_eq!(refused.code, code, "{word}: {}", refused.err);
        let error = refused.error();
        let message = error["message"].as_str().unwrap();
        assert!(message.contains(word), "{message}");
        assert_eq!(message.matches("a.skein").count(), 1, "{message}");
        assert_eq!(error["kind"], "refused");
        assert!(refused.out.is_empty());
    }
    let missing = status(&dir.path().join("b.skein"));
    assert_eq!(missing.code, 4, "{}", missing.err);
}
