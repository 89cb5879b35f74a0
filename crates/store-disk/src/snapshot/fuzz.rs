//! Snapshot files of any blocks, for `fuzz/`.
//!
//! Owns the way from bytes to a file whose checksums hold. Not part of the product.

use std::fs;

use sha2::{Digest, Sha256};

use super::archive::FORMAT as ARCHIVE_FORMAT;
use super::block::{self, Kind};
use super::{Archive, END_FORMAT, HEAD_FORMAT, Snapshot};
use crate::codec;
use crate::fuzz::{Raw, take_chunk, temp_dir};

/// A file is read to its end or refused, and an archive only where a snapshot of the same blocks is whole.
///
/// Each block is a byte and a piece. The byte says its kind, whether it is a record and of which format;
/// what no checksum can be made for ends them, and is the rest of the file.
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
    fs::write(&path, &out).expect("a file");
    if let Ok(snapshot) = Snapshot::open(&path) {
        let data: u64 = snapshot
            .blocks()
            .map(|block| block.expect("it was read before").len() as u64)
            .sum();
        assert_eq!(data, snapshot.data_bytes());
    }
    out.resize(out.len().next_multiple_of(512), 0);
    out.extend_from_slice(&Sha256::digest(&out));
    fs::write(&path, &out).expect("a file");
    if let Ok(archive) = Archive::open(&path) {
        assert_eq!(archive.bytes(), out.len() as u64);
    }
}

fn put(out: &mut Vec<u8>, kind: Kind, ordinal: u32, payload: &[u8]) {
    let header = block::header(kind, ordinal, payload).expect("a short block");
    out.extend_from_slice(&header);
    out.extend_from_slice(payload);
}
