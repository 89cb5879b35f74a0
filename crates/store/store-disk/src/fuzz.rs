//! Fuzz targets for the on-disk formats, run by `fuzz/`. Not part of release builds.
//!
//! Each target lives next to the reader that it exercises, and gives its input valid checksums so
//! that the input gets past them.

use bincode::enc::Encoder;
use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use bincode::{Decode, Encode};
use tempfile::TempDir;

use crate::codec::{self, Format};
use crate::{backend, snapshot, wal};

type Feed = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("log", wal::fuzz::log),
    ("snapshot_file", snapshot::fuzz::file),
    ("backend", backend::fuzz::backend),
    ("disk_record", record),
];

/// A record body that is encoded verbatim.
pub(crate) struct Raw<'a>(pub(crate) &'a [u8]);

impl Encode for Raw<'_> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        encoder.writer().write(self.0)
    }
}

/// A temporary directory, in memory if possible.
pub(crate) fn temp_dir() -> TempDir {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    dir.expect("failed to create a temporary directory")
}

/// Takes a chunk with a one-byte length prefix from the front, or the rest if that is shorter.
pub(crate) fn take_chunk<'a>(script: &mut &'a [u8]) -> &'a [u8] {
    let Some((&length, rest)) = script.split_first() else {
        return &[];
    };
    let (chunk, rest) = rest.split_at(rest.len().min(length.into()));
    *script = rest;
    chunk
}

/// Decodes one of the small record types, chosen by the first byte. Whatever decodes must
/// round-trip, and a corrupt length must not exhaust memory.
fn record(bytes: &[u8]) {
    let Some((&shape, body)) = bytes.split_first() else {
        return;
    };
    match shape % 2 {
        0 => round_trip::<u64>(body),
        _ => round_trip::<Vec<(u64, String)>>(body),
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
        let value = codec::decode::<T>(FORMAT, &again).expect("an encoded record decodes");
        assert_eq!(again, codec::encode(FORMAT, &value));
    }
}

#[test]
fn replays_the_regression_corpus() {
    testkit::replay_seeds(TARGETS);
}
