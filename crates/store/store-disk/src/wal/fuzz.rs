//! The fuzz target for log recovery: a segment of arbitrary records with valid checksums.

use std::os::unix::fs::FileExt;

use bytes::Bytes;

use super::disk::RealDisk;
use super::record::{self, Kind, Position, Record};
use super::recovery::recover;
use super::segment::{FIRST_RECORD, Segment, SegmentStart};
use super::summary::Summary;
use crate::codec;
use crate::fuzz::{Raw, take_chunk, temp_dir};

const SEGMENT_BYTES: u64 = 16 * 1024;

/// Checks that a log is either recovered or rejected, and that a second recovery agrees with the
/// first.
///
/// The first chunk of the input, if not empty, is the segment's head record. Each further record is
/// a tag byte (its kind, and whether it ends a batch), the low byte of its index, and a payload
/// chunk. Input after the first invalid tag is appended verbatim.
pub(crate) fn log(bytes: &[u8]) {
    let mut script = bytes;
    let temp = temp_dir();
    let opening = SegmentStart::new(1, &Summary::default(), 0);
    let segment = Segment::create(temp.path(), &opening, SEGMENT_BYTES, &RealDisk);
    let segment = segment.expect("failed to create a segment");
    let mut out = Vec::new();
    let mut put = |record: &Record, batch, ends| {
        let position = Position {
            salt: segment.salt,
            offset: FIRST_RECORD + out.len() as u64,
        };
        record::encode(&mut out, record, batch, ends, position);
    };
    let head = match take_chunk(&mut script) {
        [] => Summary::default().to_head(),
        head => Record {
            kind: Kind::Head,
            index: 0,
            payload: Bytes::from(codec::encode(super::summary::HEAD_FORMAT, &Raw(head))),
        },
    };
    put(&head, 0, true);
    let mut batch = 1;
    while let Some((&[tag, index], rest)) = script.split_first_chunk() {
        let kind = match tag & 7 {
            1 => Kind::Head,
            2 => Kind::Entry,
            3 => Kind::Vote,
            4 => Kind::Committed,
            5 => Kind::Truncate,
            6 => Kind::Purge,
            _ => break,
        };
        script = rest;
        // Cover both ends of the index range.
        let index = match tag & 64 {
            0 => u64::from(index),
            _ => u64::MAX - u64::from(index),
        };
        let payload = Bytes::copy_from_slice(take_chunk(&mut script));
        let record = Record {
            kind,
            index,
            payload,
        };
        let ends = tag & 128 == 0;
        put(&record, batch, ends);
        batch += u64::from(ends);
    }
    out.extend_from_slice(script);
    out.truncate((SEGMENT_BYTES - FIRST_RECORD) as usize);
    let written = segment.file.write_all_at(&out, FIRST_RECORD);
    written.expect("failed to write the segment");
    let Ok(first) = recover(temp.path(), 1024) else {
        return;
    };
    let first = first.expect("there is a segment");
    let again = recover(temp.path(), 1024);
    let again = again
        .expect("the first recovery succeeded")
        .expect("a segment");
    assert!(again.torn.is_none(), "a torn tail is wiped once");
    assert_eq!(first.log_index.summary(), again.log_index.summary());
    assert_eq!(first.batch, again.batch);
}
