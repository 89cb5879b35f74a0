//! Scans a segment's records, and distinguishes a torn tail from corruption. Read-only.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use super::record::{self, ALIGNMENT, HEADER_BYTES, Header};
use super::segment::Segment;

const READ_BYTES: usize = 256 * 1024;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

pub(super) struct Scanner<'a> {
    segment: &'a Segment,
    reader: BufReader<&'a File>,
    /// Where the next record begins.
    pub(super) offset: u64,
    payload: Vec<u8>,
}

/// The result of reading one record.
pub(super) enum Step<'a> {
    Record {
        header: Header,
        offset: u64,
        payload: &'a [u8],
    },
    Unreadable(Stop),
}

/// Where a scan stopped.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stop {
    pub(super) offset: u64,
    /// The length of the unreadable record, as far as it is known.
    span: u64,
}

impl Stop {
    /// A stop at a record that is valid but out of sequence.
    pub(super) fn out_of_order(offset: u64) -> Self {
        Self {
            offset,
            span: HEADER_BYTES as u64,
        }
    }
}

impl<'a> Scanner<'a> {
    pub(super) fn new(segment: &'a Segment, offset: u64) -> io::Result<Self> {
        let mut file = &segment.file;
        file.seek(SeekFrom::Start(offset))?;
        let reader = BufReader::with_capacity(READ_BYTES, file);
        Ok(Self {
            segment,
            reader,
            offset,
            payload: Vec::new(),
        })
    }

    pub(super) fn step(&mut self) -> io::Result<Step<'_>> {
        let offset = self.offset;
        let remaining = self.segment.length - offset;
        if remaining < HEADER_BYTES as u64 {
            return Ok(Step::Unreadable(Stop {
                offset,
                span: remaining,
            }));
        }
        let mut bytes = [0; HEADER_BYTES];
        self.reader.read_exact(&mut bytes)?;
        let Some(header) = Header::decode(&bytes, self.segment.position(offset)) else {
            return Ok(Step::Unreadable(Stop {
                offset,
                span: HEADER_BYTES as u64,
            }));
        };
        let stored = record::stored_bytes(header.payload_bytes as usize);
        if stored > remaining {
            return Ok(Step::Unreadable(Stop {
                offset,
                span: remaining,
            }));
        }
        let rest = usize::try_from(stored).map_err(io::Error::other)? - HEADER_BYTES;
        self.payload.resize(rest, 0);
        self.reader.read_exact(&mut self.payload)?;
        self.payload.truncate(header.payload_bytes as usize);
        if !header.matches_payload(&self.payload) {
            return Ok(Step::Unreadable(Stop {
                offset,
                span: stored,
            }));
        }
        self.offset += stored;
        Ok(Step::Record {
            header,
            offset,
            payload: &self.payload,
        })
    }
}

/// What follows the last complete batch of a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Tail {
    /// Everything from this offset on is zero.
    pub(super) dirty_to: u64,
    /// The offset of a record from a later batch, which proves that the unreadable one was synced.
    pub(super) later: Option<u64>,
}

/// Searches from `from` on for nonzero bytes, and for records of batches after `batch`, the one
/// that a crash may have torn.
pub(super) fn inspect_tail(segment: &Segment, from: u64, batch: u64) -> io::Result<Tail> {
    let mut tail = Tail {
        dirty_to: from,
        later: None,
    };
    let mut window = vec![0; READ_BYTES + HEADER_BYTES];
    let zeros = vec![0; window.len()];
    let mut at = from;
    while at < segment.length {
        // Skip preallocated blocks that were never written.
        let data = next_data(&segment.file, at, segment.length);
        at = at.max(data / ALIGNMENT as u64 * ALIGNMENT as u64);
        let remaining = segment.length.saturating_sub(at).min(window.len() as u64);
        let window = &mut window[..usize::try_from(remaining).map_err(io::Error::other)?];
        segment.file.read_exact_at(window, at)?;
        // Most of a segment is still zeros. Comparing a whole window at once makes startup much
        // faster than checking each aligned offset.
        if *window == zeros[..window.len()] {
            at += READ_BYTES as u64;
            continue;
        }
        for start in (0..window.len().min(READ_BYTES)).step_by(ALIGNMENT) {
            let rest = &window[start..];
            if rest.starts_with(&[0; HEADER_BYTES]) {
                continue;
            }
            if rest.iter().take(ALIGNMENT).any(|byte| *byte != 0) {
                tail.dirty_to = (at + (start + ALIGNMENT) as u64).min(segment.length);
            }
            let Some(bytes) = rest.first_chunk::<HEADER_BYTES>() else {
                continue;
            };
            let offset = at + start as u64;
            let found = Header::decode(bytes, segment.position(offset));
            if found.is_some_and(|header| header.batch > batch) {
                tail.later = Some(offset);
                return Ok(tail);
            }
        }
        at += READ_BYTES as u64;
    }
    Ok(tail)
}

/// Whether a crash explains the unreadable record: one of its sectors is still all zeros. Otherwise
/// it was written completely and changed later. etcd uses the same test (`isTornEntry` in
/// `wal/decoder.go`).
pub(super) fn is_torn(segment: &Segment, stop: Stop) -> io::Result<bool> {
    let mut bytes = vec![0; usize::try_from(stop.span).map_err(io::Error::other)?];
    segment.file.read_exact_at(&mut bytes, stop.offset)?;
    let head = usize::try_from(SECTOR_BYTES - stop.offset % SECTOR_BYTES).unwrap_or(usize::MAX);
    let (head, rest) = bytes.split_at(head.min(bytes.len()));
    let is_zero = |part: &[u8]| part.iter().all(|byte| *byte == 0);
    Ok(is_zero(head) || rest.chunks(SECTOR_BYTES as usize).any(is_zero))
}

/// The first offset from `at` on that is not in a hole.
fn next_data(file: &File, at: u64, length: u64) -> u64 {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(at)) {
        Ok(offset) => offset,
        Err(rustix::io::Errno::NXIO) => length,
        // Not every file system reports holes. Read everything then.
        Err(_) => at,
    }
}
