//! Damage to the disk of a node that does not run.
//!
//! Owns which bits are flipped, and what a node has to say of that. Never starts or ends a node.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::Cluster;

/// A byte of a log file's head, which has a checksum of its own.
const SEGMENT_HEADER_BYTE: usize = 8;
/// So many bits are flipped in each file of a damaged folder.
const FLIPS: usize = 3;
/// The folder of the log.
const LOG: &str = "wal";
/// That of the snapshots.
const SNAPSHOTS: &str = "snapshots";

/// What a node says when it returns after its log was damaged, also if it was killed just then.
const REJOIN_MESSAGES: [&str; 2] = [
    "this node joins its mesh anew",
    "the content of the data directory was being exchanged",
];
/// What it says of a damaged snapshot.
const SKIPPED_SNAPSHOT_MESSAGE: &str = "skipped a damaged snapshot";
/// What it says where entries are neither in its log nor before it.
const LOG_GAP_MESSAGE: &str = "neither rows nor a snapshot reach the log";

/// What was damaged at one time. Rows are not among it: a flip may hit what sled has no use for any more.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Corruption {
    /// So many bytes had the node said until then.
    log_offset: usize,
    log: bool,
    snapshots: bool,
}

/// Where what a node `told` does not fit what was done to its disk.
pub(crate) fn undetected(log: &[u8], corruptions: &[Corruption]) -> Vec<String> {
    let text = |from: usize, to: Option<&Corruption>| {
        String::from_utf8_lossy(&log[from..to.map_or(log.len(), |it| it.log_offset)])
    };
    let mut problems = Vec::new();
    // It heals itself of that, and so nobody else would see it.
    if text(0, corruptions.iter().find(|it| it.snapshots)).contains(LOG_GAP_MESSAGE) {
        problems.push(format!("{LOG_GAP_MESSAGE}, though no snapshot was damaged"));
    }
    for (at, damage) in corruptions.iter().enumerate() {
        let after = text(damage.log_offset, corruptions.get(at + 1));
        let rejoined = REJOIN_MESSAGES.iter().any(|line| after.contains(line));
        let missed = match damage {
            Corruption { log: true, .. } => (!rejoined).then_some("log"),
            Corruption {
                snapshots: true, ..
            } => (!after.contains(SKIPPED_SNAPSHOT_MESSAGE)).then_some("snapshots"),
            _ => None,
        };
        problems
            .extend(missed.map(|what| format!("did not notice damage {} to its {what}", at + 1)));
    }
    problems
}

impl Cluster {
    /// Flips bits on the disk of a node that does not run, and tells in which folders. Where what it holds is lost
    /// with that, the node will be a new one.
    pub(crate) fn corrupt(&mut self, at: usize, seed: u64) -> anyhow::Result<String> {
        let node = &mut self.nodes[at];
        // As for an empty disk: it may lose all by its rows and snapshots, too.
        node.is_newer = self.builds.next.is_some();
        let mut hit = Vec::new();
        for &dir in target_dirs(seed) {
            let flipped = flip_bits(&node.data.join(dir), seed);
            let flipped = flipped.with_context(|| format!("cannot damage {dir}"))?;
            hit.extend((!flipped.is_empty()).then_some(dir));
            for (path, bytes) in flipped {
                if let Some(disk) = &mut node.disk {
                    disk.model().overwrite(&path, bytes)?;
                }
            }
        }
        node.corruptions.push(Corruption {
            log_offset: std::fs::metadata(&node.log)?.len().try_into()?,
            log: hit.contains(&LOG),
            snapshots: hit.contains(&SNAPSHOTS),
        });
        Ok(hit.join(", "))
    }
}

/// The folders of a data directory that are damaged.
fn target_dirs(seed: u64) -> &'static [&'static str] {
    match seed % 6 {
        0 | 1 => &[LOG],
        2 => &["rows"],
        3 => &[SNAPSHOTS],
        4 => &["rows", SNAPSHOTS],
        _ => &[LOG, "rows", SNAPSHOTS],
    }
}

/// Flips some bits in each file of a folder; returns what they are now.
fn flip_bits(dir: &Path, seed: u64) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut flipped = Vec::new();
    for entry in std::fs::read_dir(dir)? {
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
            bytes[SEGMENT_HEADER_BYTE] ^= 1;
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
    fn each_damage_has_to_be_told_of_before_the_next() {
        let damage = |log_offset, log, snapshots| Corruption {
            log_offset,
            log,
            snapshots,
        };
        let output = [
            SKIPPED_SNAPSHOT_MESSAGE,
            LOG_GAP_MESSAGE,
            REJOIN_MESSAGES[0],
        ]
        .concat();
        let check = |corruptions: &[Corruption]| undetected(output.as_bytes(), corruptions);
        assert_eq!(check(&[damage(0, false, true)]), [""; 0]);
        assert_eq!(check(&[damage(0, true, true)]), [""; 0]);
        assert!(check(&[damage(0, true, false)])[0].starts_with(LOG_GAP_MESSAGE));
        let late = [damage(0, false, true), damage(output.len(), true, false)];
        assert_eq!(check(&late), ["did not notice damage 2 to its log"]);
        let late = [damage(1, false, true)];
        assert_eq!(check(&late), ["did not notice damage 1 to its snapshots"]);
    }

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
