//! Corrupts a stopped node's disk, and checks from its log that the node detects it.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::Cluster;

/// A byte in a log file's header, which has its own checksum.
const SEGMENT_HEADER_BYTE: usize = 8;
/// Number of bits flipped in each file.
const FLIPS: usize = 3;
/// The directory of the write-ahead log.
const LOG: &str = "wal";
/// The directory of the snapshots.
const SNAPSHOTS: &str = "snapshots";

/// What a node logs when it rejoins after its log was corrupted, including if it was killed while
/// doing so.
const REJOIN_MESSAGES: [&str; 2] = [
    "rejoining the mesh as a new member",
    "completed an interrupted replacement of the data directory",
];
/// What it logs for a corrupt snapshot.
const SKIPPED_SNAPSHOT_MESSAGE: &str = "skipped a corrupt snapshot";
/// What it logs when neither the backend nor a snapshot reaches the start of its log.
const LOG_GAP_MESSAGE: &str = "there is a gap before the log";

/// One injected corruption. The backend is not tracked, because a flip may hit pages that sled no
/// longer uses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Corruption {
    /// The length of the node's log output at that time.
    log_offset: usize,
    log: bool,
    snapshots: bool,
}

/// Lists the mismatches between a node's log and the corruptions applied to its disk.
pub(crate) fn undetected(log: &[u8], corruptions: &[Corruption]) -> Vec<String> {
    let text = |from: usize, to: Option<&Corruption>| {
        String::from_utf8_lossy(&log[from..to.map_or(log.len(), |it| it.log_offset)])
    };
    let mut problems = Vec::new();
    // The node recovers from a gap by itself, so no other checker would see it.
    if text(0, corruptions.iter().find(|it| it.snapshots)).contains(LOG_GAP_MESSAGE) {
        problems.push(format!(
            "{LOG_GAP_MESSAGE}, although no snapshot was corrupted"
        ));
    }
    for (index, damage) in corruptions.iter().enumerate() {
        let after = text(damage.log_offset, corruptions.get(index + 1));
        let rejoined = REJOIN_MESSAGES.iter().any(|line| after.contains(line));
        let missed = match damage {
            Corruption { log: true, .. } => (!rejoined).then_some("log"),
            Corruption {
                snapshots: true, ..
            } => (!after.contains(SKIPPED_SNAPSHOT_MESSAGE)).then_some("snapshots"),
            _ => None,
        };
        problems.extend(
            missed.map(|what| format!("did not detect corruption {} of its {what}", index + 1)),
        );
    }
    problems
}

impl Cluster {
    /// Flips bits on a stopped node's disk and returns the affected directories. If that loses its
    /// data, the node rejoins as a new member.
    pub(crate) fn corrupt(&mut self, index: usize, seed: u64) -> anyhow::Result<String> {
        let node = &mut self.nodes[index];
        // As after a wipe: corrupting the backend and the snapshots can lose everything too.
        node.is_newer = self.builds.next.is_some();
        let mut hit = Vec::new();
        for &dir in target_dirs(seed) {
            // The node may have removed its backend.
            if !node.data.join(dir).exists() {
                continue;
            }
            let flipped = flip_bits(&node.data.join(dir), seed);
            let flipped = flipped.with_context(|| format!("cannot corrupt {dir}"))?;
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

/// The subdirectories of the data directory to corrupt.
fn target_dirs(seed: u64) -> &'static [&'static str] {
    match seed % 6 {
        0 | 1 => &[LOG],
        2 => &["rows"],
        3 => &[SNAPSHOTS],
        4 => &["rows", SNAPSHOTS],
        _ => &[LOG, "rows", SNAPSHOTS],
    }
}

/// Flips bits in each file of a directory, and returns the new contents.
fn flip_bits(dir: &Path, seed: u64) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut flipped = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        // Temporary files hold no data yet.
        if path.is_dir() || path.extension() == Some("tmp".as_ref()) {
            continue;
        }
        let mut bytes = std::fs::read(&path)?;
        let Some(written) = bytes.iter().rposition(|byte| *byte != 0) else {
            continue;
        };
        if path.extension() == Some("wal".as_ref()) {
            // Corruption in the last batch alone could pass for a torn write.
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
    fn each_corruption_must_be_logged_before_the_next() {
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
        assert_eq!(check(&late), ["did not detect corruption 2 of its log"]);
        let late = [damage(1, false, true)];
        assert_eq!(
            check(&late),
            ["did not detect corruption 1 of its snapshots"]
        );
    }

    #[test]
    fn all_log_files_are_corrupted_except_temporary_ones() {
        let log = tempfile::tempdir().expect("a temporary directory");
        let index = |name| log.path().join(name);
        std::fs::write(index("1.wal"), [7; 100]).expect("a file");
        std::fs::write(index("2.wal.tmp"), []).expect("a file");
        let flipped = flip_bits(log.path(), 1).expect("a log");
        let [(path, bytes)] = &flipped[..] else {
            panic!("{flipped:?}");
        };
        assert_eq!(*path, index("1.wal"));
        assert_ne!(*bytes, [7; 100]);
        assert_eq!(std::fs::read(path).expect("a file"), *bytes);
    }
}
