//! Tests of the backend's persistence and corruption detection.

use std::time::{Duration, Instant};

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
        let (mut backend, loaded) = self.open().unwrap();
        assert_eq!(loaded, BackendContents::default());
        backend.write(put("9", &[("a", "rebuilt")])).unwrap();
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
    let (mut backend, loaded) = fixture.open().unwrap();
    assert_eq!(loaded, BackendContents::default());
    backend
        .write(put("1", &[("a", "1"), ("b", "1"), ("c", "1")]))
        .unwrap();
    backend.write(put("2", &[("b", "2")])).unwrap();
    backend
        .write(BackendBatch {
            deletes: vec![bytes("a"), bytes("absent")],
            ..put("3", &[("", "")])
        })
        .unwrap();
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
    let mut backend = fixture.backend();
    backend
        .write(BackendBatch {
            deletes: vec![bytes("a")],
            ..put("1", &[("a", "new")])
        })
        .unwrap();
    drop(backend);
    assert_eq!(fixture.loaded(), contents("1", &[("a", "new")]));
}

#[test]
fn large_and_numerous_key_values_survive_reopening() {
    let fixture = Fixture::new();
    let mut backend = fixture.backend();
    let large = "x".repeat(1_500_000);
    backend.write(put("1", &[("large", &large)])).unwrap();
    let many: Vec<_> = (0..5000)
        .map(|at| kv(&format!("k{at:05}"), &"v".repeat(200)))
        .collect();
    backend
        .write(BackendBatch {
            puts: many.clone(),
            deletes: Vec::new(),
            applied: bytes("2"),
        })
        .unwrap();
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
        let mut backend = fixture.backend();
        let large = "x".repeat(20_000);
        backend
            .write(put("1", &[("a", &large), ("b", &large)]))
            .unwrap();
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
        let mut backend = fixture.backend();
        backend.write(put("1", &[("a", "1")])).unwrap();
        drop(backend);
        fixture.tamper(|db| {
            let magic = db.get(&key).unwrap().unwrap()[..4].try_into().unwrap();
            let newer = codec::encode(Format { magic, version: 3 }, &"another form");
            db.insert(&*key, newer).unwrap();
        });
        for _ in 0..2 {
            let error = fixture.open().unwrap_err();
            let is_newer = matches!(error, BackendError::Newer { found: 3, .. });
            assert!(is_newer, "{error}");
        }
        fixture.assert_rebuildable();
    }
}

#[test]
fn files_that_sled_cannot_read_are_corruption() {
    for length in [0, 100, 20_000] {
        let fixture = Fixture::new();
        let mut backend = fixture.backend();
        backend.write(put("1", &[("a", "1")])).unwrap();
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
    drop(fixture.backend());
    assert_eq!(
        fixture.loaded(),
        BackendContents::default(),
        "nothing was written yet"
    );
    for leave_empty in [false, true] {
        let mut backend = fixture.backend();
        backend.write(put("1", &[("a", "1")])).unwrap();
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
    let removed = files::with_retries(|| {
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
    assert!(files::with_retries(|| Err(io::ErrorKind::NotFound.into())).is_ok());
    let refused = files::with_retries(|| Err(io::ErrorKind::PermissionDenied.into()));
    assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
}

#[test]
fn a_failed_write_closes_the_backend_and_leaves_its_contents() {
    let fixture = Fixture::new();
    let mut backend = fixture.backend();
    backend.write(put("1", &[("a", "1")])).unwrap();
    let puts = (0..).map(|at| match at {
        50 => panic!("the image is gone"),
        at => kv(&format!("k{at}"), "v"),
    });
    let batch = BackendBatch {
        puts,
        deletes: Vec::new(),
        applied: bytes("2"),
    };
    let error = backend.write(batch).unwrap_err();
    assert!(error.to_string().contains("the image is gone"), "{error}");
    backend.write(put("3", &[("b", "3")])).unwrap_err();
    assert_eq!(fixture.loaded(), contents("1", &[("a", "1")]));
    fixture.assert_rebuildable();
}

#[test]
fn values_of_any_size_take_little_more_than_their_size_and_no_separate_file() {
    const TOTAL: usize = 16 << 20;
    for size in [200, 5_000, 1 << 20] {
        let fixture = Fixture::new();
        let mut backend = fixture.backend();
        // Writing a large page now fails.
        fs::remove_dir(fixture.temp.path().join(DIR_NAME).join("blobs")).unwrap();
        let puts = (0..TOTAL / size).map(move |at| kv(&format!("{at:08}"), &"x".repeat(size)));
        backend
            .write(BackendBatch {
                puts,
                deletes: Vec::new(),
                applied: bytes("1"),
            })
            .unwrap();
        let used = files::size(fixture.temp.path());
        assert!(
            backend.has_capacity(0, TOTAL as u64 * 13 / 10),
            "{size}: {used}"
        );
        assert!(!backend.has_capacity(0, TOTAL as u64), "{size}: {used}");
    }
}

#[test]
fn a_record_may_end_anywhere_in_a_piece() {
    let fixture = Fixture::new();
    let sizes = (5_450..5_510).chain(10_950..11_010);
    let puts = Vec::from_iter(sizes.map(|size| kv(&format!("{size:05}"), &"x".repeat(size))));
    let batch = BackendBatch {
        puts: puts.clone(),
        ..put("1", &[])
    };
    fixture.backend().write(batch).unwrap();
    assert!(fixture.loaded().kvs == puts);
}

#[test]
fn wiping_frees_the_space_of_a_file_that_is_still_open() {
    let fixture = Fixture::new();
    let dir = fixture.temp.path().join(DIR_NAME);
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("db"), "pages").unwrap();
    let open = fs::File::open(dir.join("db")).unwrap();
    Backend::wipe(&fixture.data_dir).unwrap();
    assert_eq!(open.metadata().unwrap().len(), 0);
}
