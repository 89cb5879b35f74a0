//! The fuzz target for the backend's reader. sled's own files are not fuzzed.

use super::BackendContents;
use super::db::{Db, Watchdog};
use super::error::TreeError;
use super::run::{CHUNK_FORMAT, PIECE_BYTES, chunk_key};
use super::tree::{LsmTree, MANIFEST_FORMAT, MANIFEST_KEY};
use crate::codec;
use crate::fuzz::{Raw, take_chunk, temp_dir};

/// The unit of a chunk's padding, with which a short input spans several sled values.
const PADDING_BYTES: usize = 64;

/// The input is a manifest followed by chunks, each after a byte with its length. A chunk starts
/// with one byte each for its run, its ordinal and its padding.
pub(crate) fn backend(script: &[u8]) {
    // Any error is acceptable, but a panic is not.
    let _ = load(script);
}

fn load(mut script: &[u8]) -> Result<BackendContents, TreeError> {
    let dir = temp_dir();
    let db = Db::open(dir.path(), Watchdog::default())?;
    let manifest = codec::encode(MANIFEST_FORMAT, &Raw(take_chunk(&mut script)));
    db.insert(MANIFEST_KEY, manifest)?;
    while let [run, first, padding, body @ ..] = take_chunk(&mut script) {
        let mut padded = body.to_vec();
        padded.resize(body.len() + usize::from(*padding) * PADDING_BYTES, 0);
        let record = codec::encode(CHUNK_FORMAT, &Raw(&padded));
        for (ordinal, piece) in (u32::from(*first)..).zip(record.chunks(PIECE_BYTES)) {
            db.insert(&chunk_key(u64::from(*run), ordinal), piece)?;
        }
    }
    let tree = LsmTree::from_db(db)?;
    tree.load()
}

#[test]
fn a_valid_seed_is_read_to_its_end() {
    let seed = include_bytes!("../../../../../fuzz/seeds/backend/two-runs");
    let kvs = load(seed).unwrap().kvs;
    let lengths: Vec<usize> = kvs.iter().map(|(_, value)| value.len()).collect();
    assert_eq!(lengths, [1, 100 * PADDING_BYTES]);
}
