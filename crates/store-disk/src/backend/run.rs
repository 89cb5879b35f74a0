//! Sorted runs of key-values: the stored format, a writer, and a merging reader.
//!
//! The manifest in [`super::tree`] lists the runs that exist.
//!
//! ```text
//! chunk: 0x01 | run u64 | ordinal u32 -> codec record      integers big endian
//! ```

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

/// The size of one sled value; a larger key-value gets its own chunk. sled rewrites up to 16
/// neighboring values at once, and moves a page above 128 KiB to a separate file.
const CHUNK_BYTES: usize = 4 * 1024;

const CHUNK_PREFIX: u8 = 1;
const CHUNK_FORMAT: Format = Format {
    magic: *b"SKrc",
    version: 1,
};

/// An immutable sequence of changes, sorted by key, with each key at most once.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct Run {
    pub(super) id: u64,
    /// How many times its contents have been merged.
    pub(super) level: u8,
    chunks: u32,
    /// Includes deletes.
    pub(super) kvs: u64,
    pub(super) bytes: u64,
}

impl Run {
    /// Removes the run's chunks. Also works for an unfinished run.
    pub(super) fn remove(&self, tree: &Db) -> Result<(), TreeError> {
        for ordinal in 0..self.chunks {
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
        }
    }

    /// Appends a change whose key is greater than all earlier ones. Returns whether a chunk was
    /// written.
    pub(super) fn push(&mut self, key: Bytes, value: Option<Bytes>) -> Result<bool, TreeError> {
        self.buffered_bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.buffered.push((key, value));
        let full = self.buffered_bytes >= CHUNK_BYTES;
        if full {
            self.write_chunk()?;
        }
        Ok(full)
    }

    /// Writes the last chunk and returns the run, or `None` if it is empty.
    pub(super) fn finish(mut self) -> Result<Option<Run>, TreeError> {
        if !self.buffered.is_empty() {
            self.write_chunk()?;
        }
        Ok(Some(self.run).filter(|run| run.kvs > 0))
    }

    /// Removes the chunks written so far.
    pub(super) fn abandon(self) -> Result<(), TreeError> {
        self.run.remove(self.tree)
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
        self.tree.insert(&chunk_key(id, chunks), record)?;
        self.run.chunks += 1;
        self.run.kvs += self.buffered.len() as u64;
        self.run.bytes += self.buffered_bytes as u64;
        self.buffered.clear();
        self.buffered_bytes = 0;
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
        let stored = self.tree.get(&chunk_key(id, ordinal))?;
        let stored = stored.ok_or_else(|| corrupt("is missing"))?;
        let chunk: Chunk = codec::decode(CHUNK_FORMAT, &stored)
            .map_err(|error| TreeError::from_codec(&name(), error))?;
        if (chunk.run, chunk.ordinal) != (id, ordinal) {
            return Err(corrupt("is misplaced"));
        }
        self.next += 1;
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
