//! Replays the log at startup.
//!
//! Every complete batch is kept. A batch that a crash interrupted was never acknowledged, so it is
//! wiped. Anything else that is unreadable was once durable, so the log is rejected: continuing
//! without it could lose entries or votes that other members rely on.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::index::{Location, LogIndex};
use super::record::{Kind, Record};
use super::scan::{self, Scanner, Step, Stop};
use super::segment::{self, FIRST_RECORD, Segment};
use super::summary::Summary;
use super::writer::ActiveSegment;
use super::{TornTail, WalError};

/// The size of each write of zeros.
const WIPE_BYTES: usize = 64 * 1024;

/// A recovered log.
pub(super) struct Recovery {
    pub(super) log_index: LogIndex,
    pub(super) active: ActiveSegment,
    /// Number of the next batch.
    pub(super) batch: u64,
    pub(super) torn: Option<TornTail>,
}

/// Where a segment's complete batches end, and where the scan stopped.
struct SegmentEnd {
    segment: Arc<Segment>,
    /// The offset of the last complete batch.
    last_batch: u64,
    complete: u64,
    stop: Stop,
    dirty_to: u64,
}

struct Replay {
    log_index: LogIndex,
    /// Number of the next batch.
    batch: u64,
}

/// Recovers the log in `dir`, or returns `None` if there are no segments.
pub(super) fn recover(dir: &Path, cache_bytes_max: usize) -> Result<Option<Recovery>, WalError> {
    let found = segment::list(dir).map_err(io_error("list", dir))?;
    let mut replayed: Option<(Replay, SegmentEnd)> = None;
    for (number, path) in found {
        let segment = Segment::open(path, number)?;
        let (head, position) = read_head(&segment)?;
        let mut replay = match replayed {
            None => Replay {
                log_index: LogIndex::from_head(head.summary.clone(), cache_bytes_max),
                batch: head.batch,
            },
            Some((replay, last)) => {
                check_sequence(&replay, &last, &head, &segment)?;
                replay
            }
        };
        let segment = Arc::new(Segment {
            start_index: head.summary.next,
            ..segment
        });
        replay.batch = head.batch + 1;
        let end = replay.read(segment, position)?;
        replayed = Some((replay, end));
    }
    let Some((replay, end)) = replayed else {
        return Ok(None);
    };
    if let Some((first, last)) = replay.log_index.missing() {
        let reason = format!("entries {first} to {last} are missing");
        return Err(WalError::corrupt(dir, 0, reason));
    }
    let torn = repair_tail(&end)?;
    let Replay {
        mut log_index,
        batch,
    } = replay;
    log_index.clear_cache();
    let active = ActiveSegment {
        segment: end.segment,
        position: end.complete,
        zeroed_to: end.complete,
    };
    Ok(Some(Recovery {
        log_index,
        active,
        batch,
        torn,
    }))
}

/// A segment's head record.
struct Head {
    summary: Summary,
    batch: u64,
}

/// Reads a segment's head record, and returns the offset of the second record.
fn read_head(segment: &Segment) -> Result<(Head, u64), WalError> {
    let fail = io_error("read", &segment.path);
    let mut scanner = Scanner::new(segment, FIRST_RECORD).map_err(&fail)?;
    let head = match scanner.step().map_err(&fail)? {
        Step::Record {
            header, payload, ..
        } if header.kind == Kind::Head => Summary::from_head(payload)
            .map(|summary| Head {
                summary,
                batch: header.batch,
            })
            .map_err(|error| WalError::corrupt(&segment.path, FIRST_RECORD, error.to_string())),
        _ => {
            let reason = "the segment's head record is unreadable".to_owned();
            Err(WalError::corrupt(&segment.path, FIRST_RECORD, reason))
        }
    }?;
    Ok((head, scanner.offset))
}

/// A segment is created only when everything before it is durable, so there must be no gap.
fn check_sequence(
    replay: &Replay,
    last: &SegmentEnd,
    head: &Head,
    next: &Segment,
) -> Result<(), WalError> {
    let expected = last.segment.number + 1;
    if next.number != expected {
        let reason = format!("the preceding segment {expected:x} is missing");
        return Err(WalError::corrupt(&next.path, 0, reason));
    }
    if head.batch != replay.batch {
        let reason = format!(
            "the record is unreadable, although segment {:x} follows",
            next.number
        );
        return Err(WalError::corrupt(
            &last.segment.path,
            last.stop.offset,
            reason,
        ));
    }
    if head.summary != *replay.log_index.summary() {
        let reason = "the segment's head record does not match the preceding records";
        return Err(WalError::corrupt(
            &next.path,
            FIRST_RECORD,
            reason.to_owned(),
        ));
    }
    Ok(())
}

impl Replay {
    /// Applies a segment's complete batches from `position` on.
    fn read(&mut self, segment: Arc<Segment>, position: u64) -> Result<SegmentEnd, WalError> {
        let fail = io_error("read", &segment.path);
        let mut scanner = Scanner::new(&segment, position).map_err(&fail)?;
        self.log_index.add_segment(Arc::clone(&segment));
        let (mut last_batch, mut complete) = (position, position);
        let mut batch: Vec<(Record, u64, u32)> = Vec::new();
        let stop = loop {
            let (header, offset, payload) = match scanner.step().map_err(&fail)? {
                Step::Record {
                    header,
                    offset,
                    payload,
                } => (header, offset, payload),
                Step::Unreadable(stop) => break stop,
            };
            if header.batch != self.batch || header.kind == Kind::Head {
                break Stop::out_of_order(offset);
            }
            let payload = match header.kind {
                // Entry payloads are read on demand.
                Kind::Entry => Bytes::new(),
                _ => Bytes::copy_from_slice(payload),
            };
            let record = Record {
                kind: header.kind,
                index: header.index,
                payload,
            };
            batch.push((record, offset, header.payload_bytes));
            if header.ends_batch {
                self.apply(&segment, &mut batch)?;
                (last_batch, complete) = (complete, scanner.offset);
            }
        };
        drop(scanner);
        let tail = scan::inspect_tail(&segment, complete, self.batch).map_err(&fail)?;
        if let Some(later) = tail.later {
            let reason = format!("the record is unreadable, although the one at {later} is intact");
            return Err(WalError::corrupt(&segment.path, stop.offset, reason));
        }
        drop(fail);
        Ok(SegmentEnd {
            segment,
            last_batch,
            complete,
            stop,
            dirty_to: tail.dirty_to,
        })
    }

    fn apply(
        &mut self,
        segment: &Segment,
        batch: &mut Vec<(Record, u64, u32)>,
    ) -> Result<(), WalError> {
        for (record, offset, payload_bytes) in batch.drain(..) {
            let corrupt = |reason: String| WalError::corrupt(&segment.path, offset, reason);
            let ticket = self
                .log_index
                .apply(&record)
                .map_err(|misfit| corrupt(misfit.to_string()))?;
            if record.kind == Kind::Entry {
                let offset = u32::try_from(offset).map_err(|error| corrupt(error.to_string()))?;
                let location = Location {
                    segment: segment.number,
                    offset,
                    payload_bytes,
                };
                self.log_index.set_location(record.index, ticket, location);
            }
        }
        self.batch += 1;
        Ok(())
    }
}

/// Wipes a torn tail and syncs the segment. If the process died between a write and its sync, the
/// recovered records are not durable yet, but from now on they are relied on.
fn repair_tail(end: &SegmentEnd) -> Result<Option<TornTail>, WalError> {
    let SegmentEnd {
        segment,
        last_batch,
        complete,
        stop,
        dirty_to,
    } = end;
    let mut torn = None;
    if dirty_to > complete {
        if !scan::is_torn(segment, *stop).map_err(io_error("read", &segment.path))? {
            let reason = "the record is complete but its checksum does not match".to_owned();
            return Err(WalError::corrupt(&segment.path, stop.offset, reason));
        }
        wipe(&segment.file, *complete, *dirty_to).map_err(io_error("wipe", &segment.path))?;
        let tail = TornTail {
            path: segment.path.clone(),
            offset: *complete,
            bytes: dirty_to - complete,
        };
        tracing::warn!(
            path = %tail.path.display(), offset = tail.offset, bytes = tail.bytes,
            "discarded a torn write at the end of the log; it had not been acknowledged"
        );
        torn = Some(tail);
    }
    rewrite(&segment.file, *last_batch, *complete).map_err(io_error("write", &segment.path))?;
    segment
        .file
        .sync_data()
        .map_err(io_error("sync", &segment.path))?;
    Ok(torn)
}

/// After a failed sync, the kernel may keep pages as clean that never reached the disk.
fn rewrite(file: &File, from: u64, to: u64) -> io::Result<()> {
    let mut bytes = vec![0; usize::try_from(to - from).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, from)?;
    file.write_all_at(&bytes, from)
}

fn wipe(file: &File, from: u64, to: u64) -> io::Result<()> {
    let zeros = [0; WIPE_BYTES];
    let mut offset = from;
    while offset < to {
        let count =
            usize::try_from(to - offset).map_or(WIPE_BYTES, |remaining| remaining.min(WIPE_BYTES));
        file.write_all_at(&zeros[..count], offset)?;
        offset += count as u64;
    }
    Ok(())
}

fn io_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> WalError + use<> {
    let path: PathBuf = path.to_owned();
    move |source| WalError::Io {
        action,
        path: path.clone(),
        source,
    }
}
