//! What must hold for whatever a node finds on its disk, or is told by others: targets of `fuzz/`.
//!
//! Owns these claims; a claim that does not hold panics. Not part of the product.

use crate::last_known_good::changes::{self, first_line, frame_line};
use crate::last_known_good::{ConfigWriter, FILE, HEADER, LastKnownGood, framed};
use crate::secrets::data_keys::check_round_trip;

type Feed = fn(&[u8]);

/// By name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("last_known_good", last_known_good),
    ("data_keys", check_round_trip),
];

/// The whole config, and after a byte of zero the lines of changes. Unless the first byte is odd, all of it
/// gets good checksums, or little would come past these. What is read of it is there, and the same, when both were made one.
fn last_known_good(bytes: &[u8]) {
    let Some((&flags, script)) = bytes.split_first() else {
        return;
    };
    let split = script.iter().position(|&byte| byte == 0);
    let (whole, lines) = script.split_at(split.unwrap_or(script.len()));
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let dir = dir.expect("a folder");
    let lines = lines.get(1..).unwrap_or_default();
    let (file, changed) = if flags.is_multiple_of(2) {
        let (file, sum) = framed(HEADER, whole);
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
        (whole.to_vec(), lines.to_vec())
    };
    for (name, bytes) in [(FILE, file), (changes::FILE, changed)] {
        std::fs::write(dir.path().join(name), bytes).expect("written");
    }
    let Ok(Some(found)) = LastKnownGood::load(dir.path()) else {
        return;
    };
    let copy = ConfigWriter::new(dir.path().to_owned());
    copy.compact().expect("made one");
    let again = LastKnownGood::load(dir.path()).expect("it was written so");
    assert_eq!(again, Some(found));
}

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[test]
fn what_was_found_stays_mended() {
    replay::replay(TARGETS);
}
