//! Kills a process while it writes, and checks that everything it acknowledged survives.
//!
//! The test binary re-executes itself as the writer, which continues from the state on disk.

#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use bytes::Bytes;
use store_disk::{Backend, BackendBatch, BackendError, DataDir, Wal, WalOptions};

const DIR: &str = "SKEIN_TEST_KILL_DIR";
const RUNS: u64 = 6;

fn options() -> WalOptions {
    WalOptions {
        segment_bytes: 16 * 1024,
        ..WalOptions::default()
    }
}

fn bytes(number: u64) -> Bytes {
    Bytes::from(number.to_string())
}

fn number(bytes: &[u8]) -> u64 {
    std::str::from_utf8(bytes).unwrap().parse().unwrap()
}

/// Runs the writer `test`, kills it after `reports` reports, and returns the reported numbers.
fn run_and_kill(test: &str, dir: &Path, reports: u64) -> Vec<u64> {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture", "--ignored"])
        .env(DIR, dir)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    let report = |line: String| {
        line.strip_prefix("report ")
            .map(|text| number(text.as_bytes()))
    };
    let mut reported = Vec::new();
    while reported.len() < usize::try_from(reports).unwrap() {
        let line = lines.next().expect("the writer never exits on its own");
        reported.extend(report(line));
    }
    child.kill().unwrap();
    child.wait().unwrap();
    // Include the reports that it printed before it died.
    reported.extend(lines.filter_map(report));
    reported
}

#[test]
fn acknowledged_entries_survive_a_kill() {
    let temp = tempfile::tempdir().unwrap();
    for run in 0..RUNS {
        let reported = run_and_kill("log_writer", temp.path(), 3 + run * 37);
        let data_dir = DataDir::open(temp.path()).unwrap();
        let (wal, _) = Wal::open(&data_dir, options()).unwrap();
        let state = wal.state();
        let (first, last) = (state.first.unwrap(), state.last.unwrap());
        assert!(last >= *reported.last().unwrap(), "{last} < {reported:?}");
        // The last entry of each round is truncated again.
        assert!(number(&state.vote.unwrap()) <= last + 1);
        let entries = wal.read(first..last + 1).unwrap();
        assert_eq!(entries.len() as u64, last + 1 - first);
        assert!(
            entries
                .iter()
                .all(|(index, payload)| number(payload) == *index)
        );
    }
}

#[test]
#[ignore = "the writer that another test starts and kills"]
fn log_writer() {
    let Some(dir) = std::env::var_os(DIR) else {
        return;
    };
    let (wal, _) = Wal::open(&DataDir::open(dir).unwrap(), options()).unwrap();
    let state = wal.state();
    let purged = state.purged.map(|purged| purged.index);
    let mut next = state.last.or(purged).map_or(0, |index| index + 1);
    let (sender, receiver) = mpsc::channel();
    loop {
        for index in next..next + 10 {
            let sender = sender.clone();
            wal.append(
                vec![(index, bytes(index))],
                Box::new(move |outcome| {
                    outcome.unwrap();
                    sender.send(index).unwrap();
                }),
            );
            if index % 7 == 0 {
                wal.save_vote(bytes(index), Box::new(|outcome| outcome.unwrap()));
            }
        }
        next += 10;
        let sender = sender.clone();
        wal.truncate_after(Some(next - 2), Box::new(|outcome| outcome.unwrap()));
        next -= 1;
        if next > 300 {
            wal.purge_to(
                next - 300,
                bytes(next - 300),
                Box::new(|outcome| outcome.unwrap()),
            );
        }
        wal.append(
            Vec::new(),
            Box::new(move |_| sender.send(u64::MAX).unwrap()),
        );
        while receiver.recv().unwrap() != u64::MAX {}
        println!("report {}", next - 1);
    }
}

/// The expected contents after `batches` batches.
fn contents_after(batches: u64) -> BTreeMap<Bytes, Bytes> {
    let mut kvs = BTreeMap::new();
    for at in 1..=batches {
        let batch = batch(at);
        for key in batch.deletes {
            kvs.remove(&key);
        }
        kvs.extend(batch.puts);
    }
    kvs
}

fn batch(at: u64) -> BackendBatch {
    let value = |key: u64| Bytes::from(format!("{at}-{key}").repeat(20));
    BackendBatch {
        puts: (0..5)
            .map(|step| (bytes(at * 11 % 300 + step), value(step)))
            .collect(),
        deletes: vec![bytes(at * 7 % 300), bytes(at * 5 % 300)],
        applied: bytes(at),
    }
}

#[test]
fn after_a_kill_the_backend_matches_its_position_or_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let mut opened = 0;
    for run in 0..RUNS {
        run_and_kill("rows_writer", temp.path(), 2 + run);
        let data_dir = DataDir::open(temp.path()).unwrap();
        match Backend::open(&data_dir) {
            Ok((_, loaded)) => {
                let batches = loaded.applied.map_or(0, |applied| number(&applied));
                let found: BTreeMap<_, _> = loaded.kvs.into_iter().collect();
                assert!(
                    found == contents_after(batches),
                    "wrong contents after batch {batches}"
                );
                opened += 1;
            }
            Err(BackendError::Corrupt { .. } | BackendError::Unfinished { .. }) => {
                Backend::wipe(&data_dir).unwrap();
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(opened > 0, "the backend was never usable after a restart");
}

#[test]
#[ignore = "the writer that another test starts and kills"]
fn rows_writer() {
    let Some(dir) = std::env::var_os(DIR) else {
        return;
    };
    let (mut backend, loaded) = Backend::open(&DataDir::open(dir).unwrap()).unwrap();
    let first = loaded.applied.map_or(0, |applied| number(&applied)) + 1;
    for at in first..=u64::MAX {
        backend.write(batch(at)).unwrap();
        if at % 50 == 0 {
            println!("report {at}");
        }
    }
}
