//! Reads the intact records of a corrupt log, for `skein recover`. It changes no segment.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;

use super::record::{ALIGNMENT, Header, Kind};
use super::scan::{self, Scanner, Step};
use super::segment::{self, FIRST_RECORD, Segment};
use super::summary::Summary;

/// What is left of a log.
#[derive(Debug, Default)]
pub struct Salvage {
    /// The intact entries that no intact record has replaced or truncated, by index.
    pub entries: BTreeMap<u64, SalvagedEntry>,
    /// The last intact commit position.
    pub committed: Option<Bytes>,
    /// The number of gaps so far, and the batch of a record that follows without one.
    gaps: u64,
    next_batch: u64,
}

/// An intact entry.
#[derive(Debug)]
pub struct SalvagedEntry {
    /// Its contents.
    pub payload: Bytes,
    /// How many stretches of records are missing before it. One between two entries may have
    /// replaced the first, even if their indexes are consecutive.
    pub gaps: u64,
}

impl Salvage {
    /// Reads the entries from index `first` on in a data directory, skipping whatever is
    /// unreadable. Blocks.
    pub fn read(data_dir: &Path, first: u64) -> Self {
        let mut salvage = Self::default();
        for (number, path) in segment::list(&data_dir.join(super::DIR_NAME)).unwrap_or_default() {
            let segment = Segment::open(path, number).map_err(io::Error::other);
            if let Err(error) = segment.and_then(|it| salvage.read_segment(&it, first)) {
                tracing::debug!(%error, number, "skipped the rest of a segment");
            }
        }
        salvage
    }

    fn read_segment(&mut self, segment: &Segment, first: u64) -> io::Result<()> {
        let mut scanner = Scanner::new(segment, FIRST_RECORD)?;
        loop {
            match scanner.step()? {
                Step::Record {
                    header, payload, ..
                } => self.add(header, payload, first),
                Step::Unreadable(stop) => {
                    // Batches are numbered from 1, so this finds any record.
                    let tail = scan::inspect_tail(segment, stop.offset + ALIGNMENT as u64, 0)?;
                    let Some(next) = tail.later else {
                        return Ok(());
                    };
                    self.gaps += 1;
                    scanner = Scanner::new(segment, next)?;
                }
            }
        }
    }

    fn add(&mut self, header: Header, payload: &[u8], first: u64) {
        self.gaps += u64::from(header.batch != self.next_batch);
        self.next_batch = header.batch + u64::from(header.ends_batch);
        match header.kind {
            Kind::Entry => {
                // The truncation before it may be among the missing records.
                self.truncate(header.index);
                if header.index >= first {
                    let (payload, gaps) = (Bytes::copy_from_slice(payload), self.gaps);
                    self.entries
                        .insert(header.index, SalvagedEntry { payload, gaps });
                }
            }
            Kind::Truncate => self.truncate(header.index),
            Kind::Committed => self.committed = Some(Bytes::copy_from_slice(payload)),
            Kind::Head => {
                if let Ok(summary) = Summary::from_head(payload) {
                    self.truncate(summary.next);
                    self.committed = summary.committed;
                }
            }
            Kind::Vote | Kind::Purge => {}
        }
    }

    fn truncate(&mut self, from: u64) {
        while let Some(last) = self.entries.last_entry().filter(|last| *last.key() >= from) {
            last.remove();
        }
    }
}
