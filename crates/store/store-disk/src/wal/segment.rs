//! One segment file of the log: its name, header and preallocation.
//!
//! A segment gets its final name only when its header, first record and length are durable.
//!
//! ```text
//! "SKEINWAL" | version u32 | crc32 u32 | number u64 | salt u64 | length u64 | zeros to 64
//! records from offset 64 on, then zeros up to `length`                 integers little endian
//! ```

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::WalError;
use super::disk::Disk;
use super::record::{self, Position, Record};
use super::summary::Summary;
use crate::file::{durable, space};

/// Where the first record of a segment begins.
pub(super) const FIRST_RECORD: u64 = 64;

const MAGIC: &[u8; 8] = b"SKEINWAL";
const VERSION: u32 = 1;
const EXTENSION: &str = "wal";

/// An open segment. Reads need no lock, and still work after the file is deleted.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) file: File,
    /// Random for each file; see [`record`].
    pub(super) salt: u64,
    /// The file's length in bytes. It never changes.
    pub(super) length: u64,
    /// The log's next index when this segment was created.
    pub(super) start_index: u64,
}

/// The initial contents of a new segment.
pub(super) struct SegmentStart {
    number: u64,
    start_index: u64,
    head: Record,
    /// The head is a batch of its own.
    batch: u64,
}

impl SegmentStart {
    /// For a segment that continues from `summary`.
    pub(super) fn new(number: u64, summary: &Summary, batch: u64) -> Self {
        Self {
            number,
            start_index: summary.next,
            head: summary.to_head(),
            batch,
        }
    }

    /// The offset of the second record.
    pub(super) fn position(&self) -> u64 {
        FIRST_RECORD + record::stored_bytes(self.head.payload.len())
    }
}

impl Segment {
    /// Creates a segment and returns once it is durable.
    pub(super) fn create(
        dir: &Path,
        start: &SegmentStart,
        length: u64,
        disk: &dyn Disk,
    ) -> io::Result<Self> {
        let path = dir.join(format!("{:016x}.{EXTENSION}", start.number));
        let temp = atomic_file::temp_path(&path);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&temp)?;
        if let Err(error) = space::reserve(&file, length) {
            // Free any space that was allocated. If this fails, the next open removes the file.
            let _ = fs::remove_file(&temp);
            return Err(error);
        }
        let salt = rand::random();
        let mut bytes = header(start.number, salt, length).to_vec();
        let position = Position {
            salt,
            offset: FIRST_RECORD,
        };
        record::encode(&mut bytes, &start.head, start.batch, true, position);
        disk.write_all_at(&file, &bytes, 0)?;
        disk.sync_data(&file)?;
        // A full fsync, once per file: recovery relies on the file's length.
        file.sync_all()?;
        atomic_file::publish(&temp, &path)?;
        let SegmentStart {
            number,
            start_index: opens_at,
            ..
        } = *start;
        Ok(Self {
            number,
            path,
            file,
            salt,
            length,
            start_index: opens_at,
        })
    }

    /// Opens a segment and verifies its header and length. `start_index` is not known yet.
    pub(super) fn open(path: PathBuf, number: u64) -> Result<Self, WalError> {
        let fail = |source| WalError::Io {
            action: "open",
            path: path.clone(),
            source,
        };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(fail)?;
        // The page cache may still hold data from a failed write.
        crate::file::evict(&file);
        let actual = file.metadata().map_err(fail)?.len();
        let corrupt = |offset, reason: String| WalError::corrupt(&path, offset, reason);
        if actual < FIRST_RECORD {
            return Err(corrupt(
                actual,
                format!("the file ends after {actual} bytes"),
            ));
        }
        let mut found = [0; FIRST_RECORD as usize];
        file.read_exact_at(&mut found, 0).map_err(fail)?;
        let u64_at = |at: usize| {
            u64::from_le_bytes(
                found[at..at + 8]
                    .try_into()
                    .expect("the slice has eight bytes"),
            )
        };
        let version = u32::from_le_bytes(found[8..12].try_into().expect("four bytes"));
        let (salt, length) = (u64_at(24), u64_at(32));
        if &found[..8] != MAGIC || found[12..16] != checksum(&found).to_le_bytes() {
            return Err(corrupt(0, "segment header checksum mismatch".to_owned()));
        }
        if version > VERSION {
            return Err(WalError::Newer {
                path,
                found: version,
                known: VERSION,
            });
        }
        if u64_at(16) != number {
            let reason = format!(
                "the header belongs to segment {:x}, not {number:x}",
                u64_at(16)
            );
            return Err(corrupt(0, reason));
        }
        // The length was durable before the first record, so a crash cannot shorten the file.
        if actual < length {
            return Err(corrupt(
                actual,
                format!("the file is truncated: expected {length} bytes"),
            ));
        }
        Ok(Self {
            number,
            path,
            file,
            salt,
            length,
            start_index: 0,
        })
    }

    /// The position that a record at `offset` includes in its checksum.
    pub(super) fn position(&self, offset: u64) -> Position {
        Position {
            salt: self.salt,
            offset,
        }
    }
}

/// Lists the segments in `dir`, oldest first, and removes temporary files.
pub(super) fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
            continue;
        };
        if name.ends_with(atomic_file::TEMP_SUFFIX) {
            durable::remove_file(&path)?;
            continue;
        }
        let number = name
            .strip_suffix(EXTENSION)
            .and_then(|stem| stem.strip_suffix('.'))
            .and_then(|stem| u64::from_str_radix(stem, 16).ok());
        if let Some(number) = number {
            found.push((number, path));
        }
    }
    found.sort();
    Ok(found)
}

fn header(number: u64, salt: u64, length: u64) -> [u8; FIRST_RECORD as usize] {
    let mut header = [0; FIRST_RECORD as usize];
    header[..8].copy_from_slice(MAGIC);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    header[16..24].copy_from_slice(&number.to_le_bytes());
    header[24..32].copy_from_slice(&salt.to_le_bytes());
    header[32..40].copy_from_slice(&length.to_le_bytes());
    let checksum = checksum(&header);
    header[12..16].copy_from_slice(&checksum.to_le_bytes());
    header
}

fn checksum(header: &[u8; FIRST_RECORD as usize]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&header[..12]);
    hasher.update(&header[16..]);
    hasher.finalize()
}
