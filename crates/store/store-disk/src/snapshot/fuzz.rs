//! The fuzz target for snapshot files: arbitrary blocks with valid checksums.

use std::fs;

use sha2::{Digest, Sha256};

use super::archive::FORMAT as ARCHIVE_FORMAT;
use super::block::{self, Kind};
use super::{Archive, END_FORMAT, HEAD_FORMAT, Snapshot};
use crate::codec;
use crate::fuzz::{Raw, take_chunk, temp_dir};

/// Checks that a file is either read completely or rejected, as a snapshot and as an archive.
///
/// Each block in the input is a tag byte and a chunk. The tag selects the block's kind and whether,
/// and in which format, it is framed as a record. Input after the first invalid tag is appended to
/// the file verbatim.
pub(crate) fn file(bytes: &[u8]) {
    let mut script = bytes;
    let mut out = Vec::new();
    for ordinal in 0.. {
        let Some((&tag, rest)) = script.split_first() else {
            break;
        };
        script = rest;
        let kind = match tag & 3 {
            1 => Kind::Head,
            2 => Kind::Data,
            3 => Kind::End,
            _ => break,
        };
        let content = take_chunk(&mut script);
        let format = match tag >> 2 & 3 {
            1 => HEAD_FORMAT,
            2 => END_FORMAT,
            3 => ARCHIVE_FORMAT,
            _ => {
                put(&mut out, kind, ordinal, content);
                continue;
            }
        };
        put(
            &mut out,
            kind,
            ordinal,
            &codec::encode(format, &Raw(content)),
        );
    }
    out.extend_from_slice(script);
    let temp = temp_dir();
    let path = temp.path().join("a.snap");
    fs::write(&path, &out).expect("failed to write the file");
    if let Ok(snapshot) = Snapshot::open(&path) {
        let data: u64 = snapshot
            .blocks()
            .map(|block| block.expect("the block was verified on open").len() as u64)
            .sum();
        assert_eq!(data, snapshot.data_bytes());
    }
    out.resize(out.len().next_multiple_of(512), 0);
    out.extend_from_slice(&Sha256::digest(&out));
    fs::write(&path, &out).expect("failed to write the file");
    if let Ok(archive) = Archive::open(&path) {
        assert_eq!(archive.bytes(), out.len() as u64);
    }
}

fn put(out: &mut Vec<u8>, kind: Kind, ordinal: u32, payload: &[u8]) {
    let header = block::header(kind, ordinal, payload).expect("the block is small");
    out.extend_from_slice(&header);
    out.extend_from_slice(payload);
}
