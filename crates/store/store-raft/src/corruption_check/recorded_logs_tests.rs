//! Pins the state that the recorded log of each release produces.
//!
//! Each server in `tests/compat` is replayed from its oldest snapshot to the end of its log. The
//! backend is left out, because it already holds the result of most entries. A digest here changes
//! only with the digest's `FORMAT`: any other difference means that an upgrade changes users' data.
//!
//! The recordings hold ordinary work. Of the rules for old logs, rely on them only for whether there
//! are receipts, and for the key history in `format-3-history`.
//! Imports, first passwords, the limit of a transaction's reads, the permission
//! for policies, skips, messages and eviction have unit tests at old cluster versions instead.

use std::path::{Path, PathBuf};
use std::process::Command;

use model::Version;
use store_disk::{DataDir, SnapshotStore, Wal, WalOptions};

use super::digest::Digest;
use crate::log::LogStore;
use crate::snapshot::Values;
use crate::state_machine::{Published, State, StateMachine};

/// The server, the entries that are replayed, the cluster version after them, and the digest.
const PINNED: &[&str] = &[
    "0.1/data: 77 to 184 at 0.1, 54debf9e of 145525 bytes",
    "0.2/m1: 56 to 105 at 0.2, 8d723d60 of 227068 bytes",
    "0.2/m2: 56 to 107 at 0.2, 94090021 of 227069 bytes",
    "0.2/m3: 56 to 107 at 0.2, 94090021 of 227069 bytes",
    "0.3/m1: 57 to 87 at 0.3, 9c0ee60b of 229134 bytes",
    "0.3/m2: 57 to 89 at 0.3, a8cf29b6 of 229134 bytes",
    "0.3/m3: 57 to 89 at 0.3, a8cf29b6 of 229134 bytes",
    "0.4/m1: 57 to 78 at 0.4, e2820370 of 229271 bytes",
    "0.4/m2: 57 to 80 at 0.4, cdfddc19 of 229271 bytes",
    "0.4/m3: 57 to 80 at 0.4, cdfddc19 of 229271 bytes",
    "0.5/m1: 54 to 75 at 0.5, 3b38b52a of 234129 bytes",
    "0.5/m2: 54 to 76 at 0.5, 594b054a of 234129 bytes",
    "0.5/m3: 54 to 76 at 0.5, 594b054a of 234129 bytes",
    "0.6/m1: 54 to 80 at 0.6, c5f9ea3b of 234247 bytes",
    "0.6/m2: 54 to 82 at 0.6, c25c67ef of 234248 bytes",
    "0.6/m3: 54 to 82 at 0.6, c25c67ef of 234248 bytes",
    "format-2/data: 80 to 188 at 0.4, 507b375c of 172739 bytes",
    "format-3/data: 79 to 189 at 0.5, cbf73384 of 179334 bytes",
    "format-3-history/data: 83 to 194 at 0.5, d29fc52b of 180690 bytes",
];

#[test]
fn every_recorded_log_produces_its_pinned_state() {
    let compat = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/compat");
    let mut replayed = Vec::new();
    for folder in children(&compat) {
        let unpacked = tempfile::tempdir().unwrap();
        let archives = ["data.tar.gz", "mesh.tar.xz"].map(|name| folder.join(name));
        for archive in archives.iter().filter(|archive| archive.exists()) {
            let mut tar = Command::new("tar");
            tar.arg("-xf").arg(archive).arg("-C").arg(unpacked.path());
            assert!(tar.status().unwrap().success(), "{archive:?}");
        }
        for node in children(unpacked.path()) {
            let candidates = [node.clone(), node.join("skein-data")];
            // An agent has no log.
            if let Some(data) = candidates.iter().find(|path| path.join("wal").exists()) {
                let server = format!("{}/{}", name(&folder), name(&node));
                replayed.push(format!("{server}: {}", replay(&server, data)));
            }
        }
    }
    assert_eq!(replayed, PINNED, "{replayed:#?}");
}

fn replay(server: &str, path: &Path) -> String {
    let data = DataDir::open(path).unwrap();
    let snapshots = SnapshotStore::open(&data).unwrap();
    let (wal, _) = Wal::open(&data, WalOptions::default()).unwrap();
    let log = LogStore::new(wal, snapshots.clone());
    let load = |snapshot| State::from_snapshot(&snapshot, Values::Copied).unwrap();
    let (older, newest) = (snapshots.older(), snapshots.newest());
    let (start, newest) = (load(older.unwrap()), load(newest.unwrap()));
    let (first, last) = (start.applied_index() + 1, log.last_index().unwrap());
    let published = Published::new(&start);
    let mut machine =
        StateMachine::new(Version::CURRENT, start, published, snapshots, log.clone()).unwrap();
    let mut apply = |from: u64, through: u64| {
        let entries = log.entries(from..through + 1).unwrap();
        assert_eq!(entries.len() as u64, through + 1 - from, "{server}");
        for entry in entries {
            machine.apply_entry(entry.log_id, entry.payload).unwrap();
        }
        machine.state()
    };
    // The release itself computed the state in its newest snapshot.
    let between = apply(first, newest.applied_index());
    assert_eq!(digest(&between), digest(&newest), "{server}");
    let end = apply(newest.applied_index() + 1, last);
    let version = end.image.cluster_version();
    format!("{first} to {last} at {version}, {}", digest(&end))
}

fn digest(state: &State) -> Digest {
    Digest::of(state, || Ok(())).unwrap()
}

fn children(folder: &Path) -> Vec<PathBuf> {
    let paths = folder
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut folders = Vec::from_iter(paths.filter(|path| path.is_dir()));
    folders.sort();
    folders
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}
