//! Damage to the disk of a node that does not run.
//!
//! Owns which bits are flipped. Never starts or ends a node.

use std::io;
use std::path::{Path, PathBuf};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// A byte of a log file's head, which has a checksum of its own.
const SEGMENT_HEAD: usize = 8;
/// So many bits are flipped in each file of a damaged folder.
const FLIPS: usize = 3;
/// The folder of the log.
pub(super) const LOG: &str = "wal";

/// The folders of a data directory that are damaged.
pub(super) fn folders(seed: u64) -> &'static [&'static str] {
    match seed % 6 {
        0 | 1 => &[LOG],
        2 => &["rows"],
        3 => &["snapshots"],
        4 => &["rows", "snapshots"],
        _ => &[LOG, "rows", "snapshots"],
    }
}

/// Flips some bits in each file of a folder; returns what they are now.
pub(super) fn flip_bits(folder: &Path, seed: u64) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut flipped = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        // What was being made holds nothing yet.
        if path.is_dir() || path.extension() == Some("tmp".as_ref()) {
            continue;
        }
        let mut bytes = std::fs::read(&path)?;
        let Some(written) = bytes.iter().rposition(|byte| *byte != 0) else {
            continue;
        };
        if path.extension() == Some("wal".as_ref()) {
            // Damage in the last batch alone could pass for one that a crash cut off.
            bytes[SEGMENT_HEAD] ^= 1;
        }
        for _ in 0..FLIPS {
            bytes[rng.random_range(0..=written)] ^= 1 << rng.random_range(0..8);
        }
        std::fs::write(&path, &bytes)?;
        flipped.push((path, bytes));
    }
    Ok(flipped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_damaged_in_all_of_its_files_and_not_in_those_that_were_being_made() {
        let log = tempfile::tempdir().expect("a folder");
        let at = |name| log.path().join(name);
        std::fs::write(at("1.wal"), [7; 100]).expect("a file");
        std::fs::write(at("2.wal.tmp"), []).expect("a file");
        let flipped = flip_bits(log.path(), 1).expect("a log");
        let [(path, bytes)] = &flipped[..] else {
            panic!("{flipped:?}");
        };
        assert_eq!(*path, at("1.wal"));
        assert_ne!(*bytes, [7; 100]);
        assert_eq!(std::fs::read(path).expect("a file"), *bytes);
    }
}
