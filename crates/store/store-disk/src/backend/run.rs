//! Sorted runs of key-values: the stored format, a writer, and a merging reader.
//!
//! The manifest in [`super::tree`] lists the runs that exist.
//!
//! ```text
//! chunk: 0x01 | run u64 | ordinal u32 -> codec record      integers big endian
//! ```
//!
//! A large record continues under the next ordinals, up to a value shorter than [`PIECE_BYTES`].

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::vec;

use bincode::{Decode, Encode};
use bytes::Bytes;

use super::db::Db;
use super::error::TreeError;
use crate::codec::{self, Format};

/// A put, or a delete if the value is `None`.
pub(super) type Change = (Bytes, Option<Bytes>);

/// A chunk is closed at this size.
const CHUNK_BYTES: usize = 4 * 1024;

/// The largest sled value. A page has up to 17, and sled moves one above 128 KiB to a separate file,
/// which it is slow to delete, and hangs if it cannot write.
pub(super) const PIECE_BYTES: usize = 5_500;

/// sled rewrites a page after 10 changes, and when it splits at 17 keys. A long run therefore creates
/// its keys this far ahead, with empty values. Pages then split while they are small, and get only 8
/// more changes, so that each byte is written once instead of three times.
const KEYS_AHEAD: u32 = 18;

const CHUNK_PREFIX: u8 = 1;
pub(super) const CHUNK_FORMAT: Format = Format {
    magic: *b"SKrc",
    version: 1,
};

/// An immutable sequence of changes, sorted by key, with each key at most once.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct Run {
    pub(super) id: u64,
    /// How many times its contents have been merged.
    pub(super) level: u8,
    /// The number of sled values.
    chunks: u32,
    /// Includes deletes.
    pub(super) kvs: u64,
    pub(super) bytes: u64,
}

impl Run {
    /// The number of its keys in sled, with the empty ones.
    fn keys(&self) -> u32 {
        match self.bytes >= CHUNK_BYTES as u64 {
            true => self.chunks + KEYS_AHEAD,
            false => self.chunks,
        }
    }

    /// Removes the run's chunks.
    pub(super) fn remove(&self, tree: &Db) -> Result<(), TreeError> {
        for ordinal in 0..self.keys() {
            tree.remove(&chunk_key(self.id, ordinal))?;
        }
        Ok(())
    }
}

/// The value stored under a chunk key. It repeats its own position, so that a misplaced chunk is
/// detected.
#[derive(Decode)]
struct Chunk {
    run: u64,
    ordinal: u32,
    kvs: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// The borrowed form of [`Chunk`], for encoding.
#[derive(Encode)]
struct ChunkRef<'a> {
    run: u64,
    ordinal: u32,
    kvs: Vec<(&'a [u8], Option<&'a [u8]>)>,
}

/// Writes one run to sled.
pub(super) struct RunWriter<'a> {
    tree: &'a Db,
    run: Run,
    buffered: Vec<Change>,
    buffered_bytes: usize,
    /// The number of keys that it has created.
    created: u32,
}

impl<'a> RunWriter<'a> {
    pub(super) fn new(tree: &'a Db, id: u64, level: u8) -> Self {
        let run = Run {
            id,
            level,
            chunks: 0,
            kvs: 0,
            bytes: 0,
        };
        Self {
            tree,
            run,
            buffered: Vec::new(),
            buffered_bytes: 0,
            created: 0,
        }
    }

    /// Appends a change whose key is greater than all earlier ones.
    pub(super) fn push(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), TreeError> {
        self.buffered_bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.buffered.push((key, value));
        if self.buffered_bytes >= CHUNK_BYTES {
            self.write_chunk()?;
        }
        Ok(())
    }

    /// Writes the last chunk and returns the run, or `None` if it is empty.
    pub(super) fn finish(mut self) -> Result<Option<Run>, TreeError> {
        if !self.buffered.is_empty() {
            self.write_chunk()?;
        }
        Ok(Some(self.run).filter(|run| run.kvs > 0))
    }

    fn write_chunk(&mut self) -> Result<(), TreeError> {
        let Run { id, chunks, .. } = self.run;
        let kvs = self.buffered.iter();
        let record = ChunkRef {
            run: id,
            ordinal: chunks,
            kvs: kvs.map(|(key, value)| (&**key, value.as_deref())).collect(),
        };
        let record = codec::encode(CHUNK_FORMAT, &record);
        self.run.kvs += self.buffered.len() as u64;
        self.run.bytes += self.buffered_bytes as u64;
        self.buffered.clear();
        self.buffered_bytes = 0;
        let (pieces, remainder) = record.as_chunks::<PIECE_BYTES>();
        let last = (record.len() != PIECE_BYTES).then_some(remainder);
        for piece in pieces.iter().map(|it| it.as_slice()).chain(last) {
            while self.created < self.run.keys() {
                self.tree.insert_empty(&chunk_key(id, self.created))?;
                self.created += 1;
            }
            self.tree.insert(&chunk_key(id, self.run.chunks), piece)?;
            self.run.chunks += 1;
            self.created = self.created.max(self.run.chunks);
        }
        Ok(())
    }
}

/// Reads and verifies one run.
struct RunReader<'a> {
    tree: &'a Db,
    run: Run,
    /// The ordinal of the next chunk.
    next: u32,
    kvs: vec::IntoIter<(Vec<u8>, Option<Vec<u8>>)>,
    seen: u64,
}

impl RunReader<'_> {
    fn read_chunk(&mut self) -> Result<(), TreeError> {
        let (id, ordinal) = (self.run.id, self.next);
        let name = || format!("chunk {ordinal} of run {id}");
        let corrupt = |reason: &str| TreeError::Corrupt(format!("{} {reason}", name()));
        let mut next_piece = || {
            let piece = self.tree.get(&chunk_key(id, self.next))?;
            self.next += 1;
            piece.ok_or_else(|| corrupt("is missing"))
        };
        let mut piece = next_piece()?;
        // A whole record can have the size of a piece, and in format 1 any size.
        let mut chunk = codec::decode::<Chunk>(CHUNK_FORMAT, &piece);
        if chunk.is_err() {
            let mut record = piece.to_vec();
            while piece.len() == PIECE_BYTES {
                piece = next_piece()?;
                record.extend_from_slice(&piece);
            }
            chunk = codec::decode(CHUNK_FORMAT, &record);
        }
        let chunk = chunk.map_err(|error| TreeError::from_codec(&name(), error))?;
        if (chunk.run, chunk.ordinal) != (id, ordinal) {
            return Err(corrupt("is misplaced"));
        }
        self.seen += chunk.kvs.len() as u64;
        self.kvs = chunk.kvs.into_iter();
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Change>, TreeError> {
        loop {
            if let Some((key, value)) = self.kvs.next() {
                return Ok(Some((key.into(), value.map(Bytes::from))));
            }
            if self.next == self.run.chunks {
                return match self.seen == self.run.kvs {
                    true => Ok(None),
                    false => Err(TreeError::Corrupt(format!(
                        "run {} has {} key-values, expected {}",
                        self.run.id, self.seen, self.run.kvs
                    ))),
                };
            }
            self.read_chunk()?;
        }
    }
}

/// A run's next change: key, the run's position, value. For equal keys the newest run sorts first.
type Head = Reverse<(Bytes, Reverse<usize>, Option<Bytes>)>;

/// Merges several runs in key order. For each key, the newest run wins.
pub(super) struct Merged<'a> {
    runs: Vec<RunReader<'a>>,
    heads: BinaryHeap<Head>,
}

impl<'a> Merged<'a> {
    /// `runs` is ordered oldest first.
    pub(super) fn new(tree: &'a Db, runs: &[Run]) -> Result<Self, TreeError> {
        let readers = runs.iter().map(|run| RunReader {
            tree,
            run: run.clone(),
            next: 0,
            kvs: Vec::new().into_iter(),
            seen: 0,
        });
        let mut merged = Self {
            runs: readers.collect(),
            heads: BinaryHeap::new(),
        };
        for at in 0..merged.runs.len() {
            merged.read(at)?;
        }
        Ok(merged)
    }

    /// The next change, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Change>, TreeError> {
        let Some(Reverse((key, Reverse(at), value))) = self.heads.pop() else {
            return Ok(None);
        };
        self.read(at)?;
        while let Some(older) = self.heads.peek().filter(|Reverse((it, ..))| *it == key) {
            let Reverse((_, Reverse(at), _)) = *older;
            self.heads.pop();
            self.read(at)?;
        }
        Ok(Some((key, value)))
    }

    fn read(&mut self, at: usize) -> Result<(), TreeError> {
        if let Some((key, value)) = self.runs[at].next()? {
            self.heads.push(Reverse((key, Reverse(at), value)));
        }
        Ok(())
    }
}

pub(super) fn chunk_key(run: u64, ordinal: u32) -> Vec<u8> {
    [
        &[CHUNK_PREFIX][..],
        &run.to_be_bytes(),
        &ordinal.to_be_bytes(),
    ]
    .concat()
}

/// The run id in a chunk key, or `None` if `key` is not a chunk key.
pub(super) fn run_of(key: &[u8]) -> Option<u64> {
    let run = key.strip_prefix(&[CHUNK_PREFIX])?.first_chunk()?;
    Some(u64::from_be_bytes(*run))
}
