//! Tests of snapshot files and their corruption detection.

use std::io::Write;

use super::block::BLOCK_BYTES;
use super::*;

struct Fixture {
    temp: tempfile::TempDir,
    store: SnapshotStore,
}

impl Fixture {
    fn new() -> Self {
        Self::open(tempfile::tempdir().unwrap())
    }

    fn open(temp: tempfile::TempDir) -> Self {
        let data_dir = DataDir::open(temp.path()).unwrap();
        let store = SnapshotStore::open(&data_dir).unwrap();
        Self { temp, store }
    }

    fn close(self) -> tempfile::TempDir {
        drop(self.store);
        self.temp
    }

    fn reopen(self) -> Self {
        Self::open(self.close())
    }

    fn write(&self, index: u64, data: &[u8]) -> Snapshot {
        let mut writer = self
            .store
            .begin(index, format!("meta {index}").as_bytes())
            .unwrap();
        writer.write_all(data).unwrap();
        writer.finish().unwrap()
    }

    fn newest(&self) -> u64 {
        self.store.newest().unwrap().index()
    }
}

fn files(temp: &tempfile::TempDir) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(temp.path().join(DIR_NAME))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn data(snapshot: &Snapshot) -> io::Result<Vec<u8>> {
    snapshot.blocks().try_fold(Vec::new(), |mut data, block| {
        data.extend_from_slice(&block?);
        Ok(data)
    })
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_snapshot_survives_reopening() {
    let fixture = Fixture::new();
    assert!(fixture.store.newest().is_none());
    let written: Vec<u8> = (0..BLOCK_BYTES * 3 + 17)
        .map(|at| (at % 251) as u8)
        .collect();
    let snapshot = fixture.write(7, &written);
    assert_eq!(snapshot.data_bytes(), written.len() as u64);
    let fixture = fixture.reopen();
    let snapshot = fixture.store.newest().unwrap();
    assert_eq!(
        (snapshot.index(), &snapshot.meta()[..]),
        (7, &b"meta 7"[..])
    );
    assert_eq!(snapshot.data_bytes(), written.len() as u64);
    assert_eq!(snapshot.blocks().count(), 4);
    assert!(data(&snapshot).unwrap() == written);
}

#[test]
fn an_empty_snapshot_is_valid() {
    let fixture = Fixture::new();
    fixture.write(0, b"");
    let fixture = fixture.reopen();
    assert_eq!(data(&fixture.store.newest().unwrap()).unwrap(), b"");
}

#[test]
fn keeps_the_newest_two_and_open_handles_stay_readable() {
    let fixture = Fixture::new();
    let first = fixture.write(1, b"one");
    for index in 2..6 {
        fixture.write(index, b"more");
        assert_eq!(fixture.newest(), index);
    }
    assert_eq!(
        files(&fixture.temp),
        ["0000000000000004.snap", "0000000000000005.snap"]
    );
    assert_eq!(data(&first).unwrap(), b"one");
    assert_eq!(fixture.reopen().newest(), 5);
}

#[test]
fn an_older_snapshot_that_is_finished_late_is_not_the_newest() {
    let fixture = Fixture::new();
    let mut late = fixture.store.begin(3, b"").unwrap();
    fixture.write(9, b"installed");
    late.write_all(b"built").unwrap();
    late.finish().unwrap();
    assert_eq!(fixture.newest(), 9);
    assert_eq!(fixture.reopen().newest(), 9);
}

#[test]
fn a_snapshot_at_the_same_index_replaces_the_file() {
    let fixture = Fixture::new();
    fixture.write(4, b"old");
    fixture.write(4, b"new");
    assert_eq!(files(&fixture.temp).len(), 1);
    assert_eq!(
        data(&fixture.reopen().store.newest().unwrap()).unwrap(),
        b"new"
    );
}

#[test]
fn an_unfinished_snapshot_is_ignored_and_removed() {
    let fixture = Fixture::new();
    fixture.write(1, b"whole");
    let mut dropped = fixture.store.begin(2, b"").unwrap();
    dropped.write_all(&[1; BLOCK_BYTES]).unwrap();
    drop(dropped);
    assert_eq!(files(&fixture.temp), ["0000000000000001.snap"]);
    // A crash leftover.
    let left = fixture
        .temp
        .path()
        .join(DIR_NAME)
        .join("0000000000000002.0.tmp");
    fs::write(&left, b"half").unwrap();
    let fixture = fixture.reopen();
    assert_eq!(fixture.newest(), 1);
    assert!(!left.exists());
}

#[test]
fn detects_every_flipped_byte_and_truncation() {
    let fixture = Fixture::new();
    let path = fixture.write(1, b"some data").path().to_owned();
    let whole = fs::read(&path).unwrap();
    for at in 0..whole.len() {
        flip(&path, at);
        let error = Snapshot::open(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {at}");
        fs::write(&path, &whole[..at]).unwrap();
        assert!(Snapshot::open(&path).is_err(), "cut at {at}");
        fs::write(&path, &whole).unwrap();
    }
    Snapshot::open(&path).unwrap();
}

#[test]
fn a_transient_error_is_not_corruption() {
    assert!(is_transient(&Errno::MFILE.into()) && is_transient(&Errno::ACCESS.into()));
    assert!(!is_transient(&Errno::IO.into()));
    assert!(!is_transient(&io::ErrorKind::InvalidData.into()));
}

#[test]
fn a_corrupt_snapshot_is_reported_and_skipped() {
    let fixture = Fixture::new();
    fixture.write(1, b"old");
    let path = fixture.write(2, b"new").path().to_owned();
    flip(&path, fs::read(&path).unwrap().len() - 3);
    let fixture = fixture.reopen();
    assert_eq!(fixture.newest(), 1);
    let corrupt = fixture.store.corrupt();
    assert_eq!((corrupt.len(), &corrupt[0].path), (1, &path));
    assert!(
        corrupt[0].reason.contains("offset"),
        "{}",
        corrupt[0].reason
    );
    assert!(path.exists(), "the file is kept as evidence");
    fixture.write(3, b"newer");
    assert_eq!(
        files(&fixture.temp),
        ["0000000000000001.snap", "0000000000000003.snap"]
    );
    assert!(fixture.store.corrupt().is_empty());
}

#[test]
fn a_newer_format_is_rejected_and_kept() {
    let fixture = Fixture::new();
    let path = fixture.write(1, b"some data").path().to_owned();
    let newer = Format {
        version: HEAD_FORMAT.version + 1,
        ..HEAD_FORMAT
    };
    let (index, meta) = (2, Vec::new());
    let head = crate::codec::encode(newer, &HeadRecord { index, meta });
    let header = block::header(block::Kind::Head, 0, &head).unwrap();
    fs::write(&path, [&header[..], &head].concat()).unwrap();
    let temp = fixture.close();
    let error = SnapshotStore::open(&DataDir::open(temp.path()).unwrap()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    let message = error.to_string();
    assert!(
        message.contains("newer skein") && message.contains(path.to_str().unwrap()),
        "{message}"
    );
    assert!(path.exists());
}

#[test]
fn corruption_after_opening_is_detected_on_read() {
    let fixture = Fixture::new();
    let snapshot = fixture.write(1, &[9; BLOCK_BYTES * 2]);
    let path = snapshot.path().to_owned();
    flip(&path, BLOCK_BYTES + 1000);
    let mut blocks = snapshot.blocks();
    assert!(blocks.next().unwrap().is_ok());
    let error = blocks.next().unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(
        error.to_string().contains(&path.display().to_string()),
        "{error}"
    );
    assert!(blocks.next().is_none(), "nothing follows an error");
}
