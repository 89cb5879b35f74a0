//! Fuzz targets for the files that a node boots from. Each panics if its invariant is violated.

use crate::last_known_good::file::framed;
use crate::last_known_good::journal::{self, first_line, frame_line};
use crate::last_known_good::{ConfigWriter, FILE, HEADER, LastKnownGood};

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[("last_known_good", last_known_good)];

/// Compacting the last-known-good files must not change the config that they hold.
///
/// The input is a flags byte, the base file, a zero byte and the journal. If the flags are even,
/// valid checksums are added, as otherwise few inputs would reach the parser.
fn last_known_good(bytes: &[u8]) {
    let Some((&flags, script)) = bytes.split_first() else {
        return;
    };
    let split = script.iter().position(|&byte| byte == 0);
    let (base, lines) = script.split_at(split.unwrap_or(script.len()));
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let dir = dir.expect("a temporary directory");
    let lines = lines.get(1..).unwrap_or_default();
    let (file, journal_bytes) = if flags.is_multiple_of(2) {
        let (file, sum) = framed(HEADER, base);
        let lines = lines.split(|&byte| byte == b'\n').flat_map(frame_line);
        (
            file,
            first_line(sum)
                .into_bytes()
                .into_iter()
                .chain(lines)
                .collect(),
        )
    } else {
        (base.to_vec(), lines.to_vec())
    };
    for (name, bytes) in [(FILE, file), (journal::FILE, journal_bytes)] {
        std::fs::write(dir.path().join(name), bytes).expect("written");
    }
    let Ok(Some(found)) = LastKnownGood::load(dir.path()) else {
        return;
    };
    let writer = ConfigWriter::new(dir.path().to_owned());
    writer.compact().expect("compaction succeeds");
    let compacted = LastKnownGood::load(dir.path()).expect("the compacted file loads");
    assert_eq!(compacted, Some(found));
}

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}
