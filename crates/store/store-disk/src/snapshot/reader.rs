//! Reads a snapshot file, verifying every block.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::block::{self, Kind};
use super::{END_FORMAT, EndRecord, HEAD_FORMAT, HeadRecord};
use crate::codec::{self, CodecError, Format};
use crate::file::location;

/// A verified snapshot. Its blocks stay readable while a clone exists, even after newer snapshots
/// have replaced the file.
#[derive(Debug, Clone)]
pub struct Snapshot {
    index: u64,
    meta: Bytes,
    data_bytes: u64,
    path: PathBuf,
    file: Arc<File>,
    /// The offset of the first data block.
    data_at: u64,
}

impl Snapshot {
    /// Opens a snapshot file and verifies all of it.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = Arc::new(File::open(path)?);
        Ok(Self::read(path, file, HEAD_FORMAT)?.0)
    }

    /// Verifies an open file whose head block has `format`. Also returns the offset after its end
    /// block.
    pub(super) fn read(path: &Path, file: Arc<File>, format: Format) -> io::Result<(Self, u64)> {
        let mut at = 0;
        let head = block::read(&file, &mut at, 0)?;
        if head.kind != Kind::Head {
            return Err(block::corruption_in(0, 0, "the head block is missing"));
        }
        let HeadRecord { index, meta } =
            codec::decode(format, &head.payload).map_err(from_codec)?;
        let path = path.to_owned();
        let mut snapshot = Self {
            index,
            meta: meta.into(),
            data_bytes: 0,
            path,
            file,
            data_at: at,
        };
        let mut blocks = snapshot.blocks();
        for block in &mut blocks {
            snapshot.data_bytes += block?.len() as u64;
        }
        Ok((snapshot, blocks.at))
    }

    /// The same snapshot under its final name.
    pub(super) fn renamed(self, path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            ..self
        }
    }

    /// The log index that the snapshot was taken at.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The metadata that the writer supplied.
    pub fn meta(&self) -> &Bytes {
        &self.meta
    }

    /// The length of its data in bytes.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    /// The file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file has been deleted, moved or replaced, so that a restart would not find it.
    /// Blocks.
    pub fn is_lost(&self) -> bool {
        location::is_displaced(&self.file, &self.path)
    }

    /// Iterates over the data blocks, verifying each.
    pub fn blocks(&self) -> SnapshotBlocks {
        SnapshotBlocks {
            file: Arc::clone(&self.file),
            path: self.path.clone(),
            at: self.data_at,
            next_ordinal: 1,
            data_bytes: 0,
            ended: false,
        }
    }
}

/// A snapshot's data, in blocks of up to 256 KiB. The iterator ends after the first error; if it
/// ends without one, the data was complete.
#[derive(Debug)]
pub struct SnapshotBlocks {
    file: Arc<File>,
    path: PathBuf,
    at: u64,
    next_ordinal: u32,
    data_bytes: u64,
    ended: bool,
}

impl Iterator for SnapshotBlocks {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let outcome = self.read().transpose();
        self.ended = !matches!(outcome, Some(Ok(_)));
        Some(outcome?.map_err(|error| match error.raw_os_error() {
            // Keep the error code of an OS error.
            Some(_) => error,
            None => io::Error::new(error.kind(), format!("{}: {error}", self.path.display())),
        }))
    }
}

impl SnapshotBlocks {
    fn read(&mut self) -> io::Result<Option<Bytes>> {
        let start = self.at;
        let block = block::read(&self.file, &mut self.at, self.next_ordinal)?;
        self.next_ordinal += 1;
        match block.kind {
            Kind::Data => {
                self.data_bytes += block.payload.len() as u64;
                Ok(Some(block.payload))
            }
            Kind::End => {
                let EndRecord { data_bytes } =
                    codec::decode(END_FORMAT, &block.payload).map_err(from_codec)?;
                if data_bytes != self.data_bytes {
                    return Err(block::corruption(start, "blocks are missing"));
                }
                Ok(None)
            }
            Kind::Head => Err(block::corruption(start, "unexpected head block")),
        }
    }
}

/// A newer format version becomes `Unsupported`.
fn from_codec(error: CodecError) -> io::Error {
    let kind = match error {
        CodecError::Newer { .. } => io::ErrorKind::Unsupported,
        _ => io::ErrorKind::InvalidData,
    };
    io::Error::new(kind, error)
}
