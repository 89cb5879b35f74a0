//! On-disk compatibility. This build opens the data directories of earlier builds, which
//! `tests/compat/record-data` created, and refuses newer formats.

use std::path::Path;
use std::process::Command;

use crate::harness::{Mesh, real_timeouts, until};

#[test]
fn opens_data_directories_of_every_earlier_format() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat");
    let releases = std::fs::read_dir(fixtures).unwrap();
    let archives: Vec<_> = releases
        .map(|release| release.unwrap().path().join("data.tar.gz"))
        .filter(|archive| archive.exists())
        .collect();
    assert!(!archives.is_empty());
    for archive in archives {
        let mut mesh = Mesh::prepare(1);
        let data = mesh.nodes[0].data.clone();
        std::fs::create_dir(&data).unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(&archive).arg("-C").arg(&data);
        assert!(tar.arg("--strip-components=1").status().unwrap().success());
        mesh.nodes[0].start();
        mesh.wait_formed();

        let node = &mesh.nodes[0];
        let get = |key: &str| node.skein(&["get", key]).ok().stdout;
        // One key is only in the log, one is in the backend and snapshots, and one has a lease.
        assert_eq!((&*get("last"), &*get("k/1")), ("write\n", "one\n"));
        assert_eq!(get("leased"), "yes\n");
        let all = node.skein(&["get", "k/", "--prefix", "-o", "json"]).ok();
        assert_eq!(all.json()["rows"].as_array().unwrap().len(), 150);
        if archive.ends_with("format-3-history/data.tar.gz") {
            let history = node.skein(&["kv", "history", "kept/a"]).ok().stdout;
            assert!(history.contains("forgotten-by-the-store"), "{history}");
        }
        until("the listener has its certificate", || {
            let output = node.status_of("n1").unwrap_or_default();
            let listener = &output["listeners"][0];
            listener["name"] == "edge" && listener["state"] == "listening"
        });
        let log = node.log();
        // The last-known-good config, which is served before the store opens, is readable too.
        let serves = log.contains("serving the last-known-good config");
        assert!(
            serves && !log.contains("recovered from corruption"),
            "{archive:?}: {log}"
        );
    }
}

#[test]
fn a_newer_log_format_is_refused_and_left_unchanged() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    mesh.skein(&["put", "k", "v"]).ok();
    let node = &mut mesh.nodes[0];
    assert!(node.stop().success());
    let files = std::fs::read_dir(node.data.join("wal")).unwrap();
    let path = files.map(|file| file.unwrap().path()).min().unwrap();
    let original = std::fs::read(&path).unwrap();
    // Bump the version, and recompute the header checksum that follows it.
    let mut newer = original.clone();
    newer[8] += 1;
    let checksum = crc32fast::hash(&[&newer[..12], &newer[16..64]].concat());
    newer[12..16].copy_from_slice(&checksum.to_le_bytes());
    std::fs::write(&path, &newer).unwrap();

    node.start();
    let line = "has format version 2, but this binary supports up to 1; run the newer skein";
    until("the version error is logged", || node.log().contains(line));
    node.kill();
    assert!(std::fs::read(&path).unwrap() == newer);
    std::fs::write(&path, original).unwrap();
    node.start();
    mesh.wait_formed();
    assert_eq!(mesh.skein(&["get", "k"]).ok().stdout, "v\n");
}
