//! What must hold for whatever lies on the disk: targets of `fuzz/`.
//!
//! Owns the list of them and what they share. They are beside the readers that they feed. Their bytes get
//! valid checksums, or nothing would come past these. Not part of the product.

use bincode::enc::Encoder;
use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use bincode::{Decode, Encode};
use tempfile::TempDir;

use crate::codec::{self, Format};
use crate::{snapshot, wal};

type Feed = fn(&[u8]);

/// By name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("log", wal::fuzz::log),
    ("snapshot_file", snapshot::fuzz::file),
    ("disk_record", record),
];

/// A body of a record that is what it is.
pub(crate) struct Raw<'a>(pub(crate) &'a [u8]);

impl Encode for Raw<'_> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        encoder.writer().write(self.0)
    }
}

/// A folder in memory, where there is such a place.
pub(crate) fn temp_dir() -> TempDir {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    dir.expect("a folder")
}

/// Takes a piece off the front that stands behind its length of one byte; all, if there is less.
pub(crate) fn take_chunk<'a>(script: &mut &'a [u8]) -> &'a [u8] {
    let Some((&length, rest)) = script.split_first() else {
        return &[];
    };
    let (chunk, rest) = rest.split_at(rest.len().min(length.into()));
    *script = rest;
    chunk
}

/// The list of the runs of the rows: applied position, runs, next id.
type Manifest = (Option<Vec<u8>>, Vec<(u64, u8, u32, u64, u64)>, u64);
/// A piece of a run: run, place, rows.
type Chunk = (u64, u32, Vec<(Vec<u8>, Option<Vec<u8>>)>);

/// Records of the shapes that are stored beside log and snapshots, the first byte says which: what is
/// read is written so that it says the same, and a damaged length takes no memory.
fn record(bytes: &[u8]) {
    let Some((&shape, body)) = bytes.split_first() else {
        return;
    };
    match shape % 4 {
        0 => round_trip::<u64>(body),
        1 => round_trip::<Vec<(u64, String)>>(body),
        2 => round_trip::<Manifest>(body),
        _ => round_trip::<Chunk>(body),
    }
}

fn round_trip<T: Decode<()> + Encode>(body: &[u8]) {
    const FORMAT: Format = Format {
        magic: *b"FUZZ",
        version: 1,
    };
    let framed = codec::encode(FORMAT, &Raw(body));
    if let Ok(value) = codec::decode::<T>(FORMAT, &framed) {
        let again = codec::encode(FORMAT, &value);
        let value = codec::decode::<T>(FORMAT, &again).expect("it was written so");
        assert_eq!(again, codec::encode(FORMAT, &value));
    }
}

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[test]
fn what_was_found_stays_mended() {
    replay::replay(TARGETS);
}
