//! Tests of the backend's persistence and corruption detection.

use std::sync::mpsc;

use super::run::chunk_key;
use super::*;
use crate::codec::{self, Format};

const TIMEOUT: Duration = Duration::from_secs(30);

struct Fixture {
    temp: tempfile::TempDir,
    data_dir: DataDir,
}

impl Fixture {
    fn new() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path()).unwrap();
        Self { temp, data_dir }
    }

    fn open(&self) -> Result<(Backend, BackendContents), BackendError> {
        Backend::open(&self.data_dir)
    }

    fn backend(&self) -> Backend {
        self.open().unwrap().0
    }

    fn loaded(&self) -> BackendContents {
        self.open().unwrap().1
    }

    /// Modifies the sled database directly, bypassing the backend.
    fn tamper(&self, change: impl FnOnce(&sled::Db)) {
        let deadline = Instant::now() + TIMEOUT;
        let db = loop {
            match sled::open(self.temp.path().join(DIR_NAME)) {
                Ok(db) => break db,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
        };
        change(&db);
        db.flush().unwrap();
    }

    fn assert_rebuildable(&self) {
        Backend::wipe(&self.data_dir).unwrap();
        let (backend, loaded) = self.open().unwrap();
        assert_eq!(loaded, BackendContents::default());
        backend.rebuild([kv("a", "rebuilt")].into_iter(), bytes("9"));
        drop(backend);
        assert_eq!(self.loaded(), contents("9", &[("a", "rebuilt")]));
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::from(text.to_owned())
}

fn kv(key: &str, value: &str) -> (Bytes, Bytes) {
    (bytes(key), bytes(value))
}

fn put(applied: &str, kvs: &[(&str, &str)]) -> BackendBatch {
    let puts = kvs.iter().map(|(key, value)| kv(key, value)).collect();
    BackendBatch {
        puts,
        deletes: Vec::new(),
        applied: bytes(applied),
    }
}

fn contents(applied: &str, kvs: &[(&str, &str)]) -> BackendContents {
    let kvs = kvs.iter().map(|(key, value)| kv(key, value)).collect();
    BackendContents {
        applied: Some(bytes(applied)),
        kvs,
    }
}

#[test]
fn contents_and_position_survive_reopening() {
    let fixture = Fixture::new();
    let (backend, loaded) = fixture.open().unwrap();
    assert_eq!(loaded, BackendContents::default());
    backend.write(put("1", &[("a", "1"), ("b", "1"), ("c", "1")]));
    backend.flush().unwrap();
    backend.write(put("2", &[("b", "2")]));
    backend.write(BackendBatch {
        deletes: vec![bytes("a"), bytes("absent")],
        ..put("3", &[("", "")])
    });
    drop(backend);
    assert_eq!(
        fixture.loaded(),
        contents("3", &[("", ""), ("b", "2"), ("c", "1")])
    );
    assert_eq!(
        fixture.loaded(),
        contents("3", &[("", ""), ("b", "2"), ("c", "1")])
    );
}

#[test]
fn a_put_wins_over_a_delete_in_the_same_batch() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    backend.write(BackendBatch {
        deletes: vec![bytes("a")],
        ..put("1", &[("a", "new")])
    });
    drop(backend);
    assert_eq!(fixture.loaded(), contents("1", &[("a", "new")]));
}

#[test]
fn changes_are_written_without_a_flush() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    backend.write(put("1", &[("a", "1")]));
    let deadline = Instant::now() + TIMEOUT;
    while backend.shared.pending() > 0 {
        assert!(Instant::now() < deadline, "still pending");
        thread::yield_now();
    }
}

#[test]
fn large_and_numerous_key_values_survive_reopening() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    let large = "x".repeat(1_500_000);
    backend.write(put("1", &[("large", &large)]));
    let many: Vec<_> = (0..5000)
        .map(|at| kv(&format!("k{at:05}"), &"v".repeat(200)))
        .collect();
    backend.write(BackendBatch {
        puts: many.clone(),
        deletes: Vec::new(),
        applied: bytes("2"),
    });
    drop(backend);
    let loaded = fixture.loaded();
    assert_eq!(loaded.applied, Some(bytes("2")));
    assert_eq!(loaded.kvs[..5000], many);
    assert_eq!(loaded.kvs[5000], kv("large", &large));
}

#[test]
fn an_incomplete_open_is_reported_until_the_backend_is_wiped() {
    let fixture = Fixture::new();
    drop(fixture.backend());
    fs::write(fixture.temp.path().join(OPENING_FILE), b"").unwrap();
    for _ in 0..2 {
        let error = fixture.open().unwrap_err();
        assert!(matches!(error, BackendError::Unfinished { .. }), "{error}");
        assert!(
            error
                .to_string()
                .contains("rebuilt from the snapshot and the log"),
            "{error}"
        );
    }
    fixture.assert_rebuildable();
}

#[test]
fn detects_missing_modified_and_misplaced_chunks() {
    type Tampering = fn(&sled::Db);
    let tamperings: [Tampering; 5] = [
        |db| drop(db.remove(chunk_key(0, 1)).unwrap().unwrap()),
        |db| {
            let mut changed = db.get(chunk_key(0, 0)).unwrap().unwrap().to_vec();
            *changed.last_mut().unwrap() ^= 1;
            db.insert(chunk_key(0, 0), changed).unwrap();
        },
        |db| {
            let other = db.get(chunk_key(0, 1)).unwrap().unwrap();
            db.insert(chunk_key(0, 0), other).unwrap();
        },
        |db| drop(db.insert(b"\x00", b"manifest").unwrap()),
        |db| drop(db.insert(b"\x02", b"foreign").unwrap()),
    ];
    for tamper in tamperings {
        let fixture = Fixture::new();
        let backend = fixture.backend();
        let large = "x".repeat(20_000);
        backend.write(put("1", &[("a", &large), ("b", &large)]));
        drop(backend);
        fixture.tamper(tamper);
        let error = fixture.open().unwrap_err();
        assert!(matches!(error, BackendError::Corrupt { .. }), "{error}");
        fixture.assert_rebuildable();
    }
}

#[test]
fn a_newer_format_is_not_corruption_and_is_left_unchanged() {
    for key in [vec![0], chunk_key(0, 0).to_vec()] {
        let fixture = Fixture::new();
        let backend = fixture.backend();
        backend.write(put("1", &[("a", "1")]));
        drop(backend);
        fixture.tamper(|db| {
            let magic = db.get(&key).unwrap().unwrap()[..4].try_into().unwrap();
            let newer = codec::encode(Format { magic, version: 2 }, &"another form");
            db.insert(&*key, newer).unwrap();
        });
        for _ in 0..2 {
            let error = fixture.open().unwrap_err();
            let is_newer = matches!(
                error,
                BackendError::Newer {
                    found: 2,
                    known: 1,
                    ..
                }
            );
            assert!(is_newer, "{error}");
        }
        fixture.assert_rebuildable();
    }
}

#[test]
fn files_that_sled_cannot_read_are_corruption() {
    for length in [0, 100, 20_000] {
        let fixture = Fixture::new();
        let backend = fixture.backend();
        backend.write(put("1", &[("a", "1")]));
        drop(backend);
        // Waits until sled has released its files.
        fixture.tamper(|_| ());
        for name in ["conf", "db"] {
            fs::write(
                fixture.temp.path().join(DIR_NAME).join(name),
                vec![0xa5; length],
            )
            .unwrap();
        }
        let error = fixture.open().unwrap_err();
        let rebuildable = matches!(
            error,
            BackendError::Corrupt { .. } | BackendError::Unfinished { .. }
        );
        assert!(rebuildable, "{error}");
        fixture.assert_rebuildable();
    }
}

#[test]
fn an_empty_backend_is_corruption_once_it_has_been_written() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    backend.flush().unwrap();
    drop(backend);
    assert_eq!(
        fixture.loaded(),
        BackendContents::default(),
        "nothing was written yet"
    );
    for leave_empty in [false, true] {
        let backend = fixture.backend();
        backend.write(put("1", &[("a", "1")]));
        backend.flush().unwrap();
        drop(backend);
        // sled's threads may still be writing to the directory.
        while fs::remove_dir_all(fixture.temp.path().join(DIR_NAME)).is_err() {}
        if leave_empty {
            fixture.tamper(|_| {});
        }
        let error = fixture.open().unwrap_err();
        assert!(matches!(error, BackendError::Corrupt { .. }), "{error}");
        fixture.assert_rebuildable();
        Backend::wipe(&fixture.data_dir).unwrap();
    }
}

#[test]
fn retries_removing_a_directory_that_is_still_being_written() {
    let mut attempts = 0;
    let removed = remove_with_retries(|| {
        attempts += 1;
        match attempts {
            1..4 => Err(io::ErrorKind::DirectoryNotEmpty.into()),
            _ => Ok(()),
        }
    });
    assert!(
        removed.is_ok() && attempts == 4,
        "{removed:?} after {attempts}"
    );
    assert!(remove_with_retries(|| Err(io::ErrorKind::NotFound.into())).is_ok());
    let refused = remove_with_retries(|| Err(io::ErrorKind::PermissionDenied.into()));
    assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
}

#[test]
fn a_rebuild_replaces_everything_and_later_writes_follow_it() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    backend.write(put("1", &[("a", "old"), ("b", "old")]));
    backend.flush().unwrap();
    backend.write(put("2", &[("pending", "dropped")]));
    backend.rebuild([kv("b", "new"), kv("c", "new")].into_iter(), bytes("8"));
    backend.write(put("9", &[("d", "later")]));
    backend.flush().unwrap();
    drop(backend);
    assert_eq!(
        fixture.loaded(),
        contents("9", &[("b", "new"), ("c", "new"), ("d", "later")])
    );
}

#[test]
fn a_failed_rebuild_leaves_the_backend_unfinished() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    backend.write(put("1", &[("a", "1")]));
    backend.flush().unwrap();
    let endless = (0..).map(|at| match at {
        50 => panic!("the image is gone"),
        at => kv(&format!("k{at}"), "v"),
    });
    backend.rebuild(endless, bytes("2"));
    let error = backend.flush().unwrap_err();
    assert!(error.to_string().contains("the image is gone"), "{error}");
    // The node keeps running without the backend.
    backend.write(put("3", &[("b", "3")]));
    assert!(backend.failure().is_some());
    drop(backend);
    let error = fixture.open().unwrap_err();
    assert!(matches!(error, BackendError::Unfinished { .. }), "{error}");
    // Without the marker, as after a kill, the previous contents are intact.
    durable::remove_file(&fixture.temp.path().join(OPENING_FILE)).unwrap();
    assert_eq!(fixture.loaded(), contents("1", &[("a", "1")]));
    fixture.assert_rebuildable();
}

#[test]
fn pending_changes_are_bounded() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    let (go, gone) = mpsc::channel::<()>();
    let (started, begins) = mpsc::channel();
    let held = std::iter::once_with(move || {
        started.send(()).unwrap();
        gone.recv_timeout(TIMEOUT).unwrap();
        kv("a", "1")
    });
    backend.rebuild(held, bytes("1"));
    begins.recv_timeout(TIMEOUT).unwrap();
    let (sender, receiver) = mpsc::channel();
    let caller = {
        let backend = backend.clone();
        thread::spawn(move || {
            for at in 0..6 {
                let puts = vec![(bytes(&at.to_string()), bytes("1"))];
                backend.write(BackendBatch {
                    puts,
                    deletes: Vec::new(),
                    applied: bytes("2"),
                });
                sender.send(at).unwrap();
            }
        })
    };
    for at in 0..queue::PENDING_BATCHES_MAX {
        assert_eq!(receiver.recv_timeout(TIMEOUT), Ok(at));
    }
    assert!(
        receiver.recv_timeout(Duration::from_millis(50)).is_err(),
        "the write must block"
    );
    go.send(()).unwrap();
    caller.join().unwrap();
    backend.flush().unwrap();
    drop(backend);
    assert_eq!(fixture.loaded().kvs.len(), 7);
}

#[test]
fn releases_the_directory_after_failing_to_write_a_large_page() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    // sled stores values that are too large for its log here, one file each.
    fs::remove_dir_all(fixture.temp.path().join(DIR_NAME).join("blobs")).unwrap();
    backend.write(put("1", &[("large", &"x".repeat(1 << 20))]));
    let (closed, result) = mpsc::channel();
    thread::spawn(move || {
        let flushed = backend.flush();
        drop(backend);
        closed.send(flushed)
    });
    let flushed = result.recv_timeout(TIMEOUT).expect("the backend closes");
    assert!(flushed.is_err());
    assert!(matches!(
        fixture.open(),
        Err(BackendError::Unfinished { .. })
    ));
    fixture.assert_rebuildable();
}

#[test]
fn records_the_latency_of_each_commit() {
    let fixture = Fixture::new();
    let backend = fixture.backend();
    let times = backend.commit_times();
    for commits in 0..3 {
        assert_eq!(times.snapshot().count(), commits);
        backend.write(BackendBatch {
            applied: Bytes::from(commits.to_string()),
            ..put("", &[])
        });
        backend.flush().unwrap();
    }
    assert!(times.snapshot().seconds() > 0.0);
}
