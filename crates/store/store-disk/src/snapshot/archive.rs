//! Archives: self-contained snapshot files for backup and restore.
//!
//! ```text
//! head block, data blocks, end block | zeros to a multiple of 512 | SHA-256 of all before, 32
//! ```
//!
//! As with etcd's snapshots, the length is a multiple of 512 plus the checksum. `etcdctl` relies on
//! that to detect a truncated download.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::block::{self, BLOCK_BYTES, HEADER_BYTES, Kind};
use super::{END_FORMAT, EndRecord, HEAD_FORMAT, HeadRecord, Snapshot};
use crate::codec::{self, CodecError, Format};

pub(super) const FORMAT: Format = Format {
    magic: model::credential::SNAPSHOT_MAGIC,
    version: 1,
};

/// The blocks are padded with zeros to a multiple of this.
const ALIGNMENT: u64 = 512;
const CHECKSUM_BYTES: u64 = 32;

/// The offset of the magic number in etcd's snapshot files.
const ETCD_MAGIC_AT: u64 = 16;
const ETCD_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();

/// The read buffer size for computing the checksum.
const READ_BYTES: usize = 256 * 1024;

/// An error from opening an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The file cannot be read.
    #[error("failed to read the file: {0}")]
    Io(io::Error),
    /// The file is something other than an archive.
    #[error("{0}")]
    NotAnArchive(&'static str),
    /// The archive was written by a newer binary.
    #[error(
        "the file has format version {found}, but this binary supports up to {known}; run the \
         newer skein that wrote it"
    )]
    Newer {
        /// The archive's format version.
        found: u16,
        /// The newest version that this binary supports.
        known: u16,
    },
    /// The archive is corrupt or truncated.
    #[error("{0}; use another copy, or an older snapshot")]
    Corrupt(String),
}

/// A verified archive. Its blocks stay readable while a clone exists.
#[derive(Debug, Clone)]
pub struct Archive {
    snapshot: Snapshot,
    bytes: u64,
    sha256: [u8; 32],
}

impl Archive {
    /// Opens a file and verifies each block, then the SHA-256 of the whole file. Blocks.
    ///
    /// # Errors
    /// [`ArchiveError`], with the location of any corruption.
    pub fn open(path: &Path) -> Result<Self, ArchiveError> {
        let file = File::open(path).map_err(ArchiveError::Io)?;
        let metadata = file.metadata().map_err(ArchiveError::Io)?;
        if !metadata.is_file() {
            return Err(ArchiveError::NotAnArchive("not a regular file"));
        }
        let file = Arc::new(file);
        read_head(&file)?;
        let read = Snapshot::read(path, Arc::clone(&file), FORMAT);
        let (snapshot, end) = read.map_err(|error| strip_path(path, classify(error)))?;
        let expected_len = end.next_multiple_of(ALIGNMENT) + CHECKSUM_BYTES;
        if metadata.len() != expected_len {
            let text = format!(
                "the snapshot is corrupt at offset {end}: the file has {} bytes, expected \
                 {expected_len}",
                metadata.len()
            );
            return Err(ArchiveError::Corrupt(text));
        }
        let sha256 = checksum(&file, expected_len - CHECKSUM_BYTES).map_err(ArchiveError::Io)?;
        let mut stored = [0; 32];
        let at = expected_len - CHECKSUM_BYTES;
        file.read_exact_at(&mut stored, at)
            .map_err(ArchiveError::Io)?;
        if stored != sha256 {
            let text = format!(
                "the snapshot is corrupt: its blocks are intact, but the file checksum at offset \
                 {at} does not match"
            );
            return Err(ArchiveError::Corrupt(text));
        }
        Ok(Self {
            snapshot,
            bytes: expected_len,
            sha256,
        })
    }

    /// Reads and verifies only the log index and the metadata of a file. Blocks.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn peek(path: &Path) -> Result<(u64, Vec<u8>), ArchiveError> {
        let head = read_head(&File::open(path).map_err(ArchiveError::Io)?)?;
        Ok((head.index, head.meta))
    }

    /// The archive's metadata, data and log index.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// The length of the file in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The SHA-256 checksum, which is the file's last 32 bytes.
    pub fn sha256(&self) -> [u8; 32] {
        self.sha256
    }
}

/// Checks that the file starts like an archive, and identifies common mistakes if it does not.
fn read_head(file: &File) -> Result<HeadRecord, ArchiveError> {
    let mut start = Vec::new();
    let limit = (HEADER_BYTES + FORMAT.magic.len()) as u64;
    Read::take(file, limit)
        .read_to_end(&mut start)
        .map_err(ArchiveError::Io)?;
    let magic = start.get(HEADER_BYTES..).unwrap_or_default();
    if magic == FORMAT.magic {
        return match block::read(file, &mut 0, 0) {
            Ok(head) => match codec::decode::<HeadRecord>(FORMAT, &head.payload) {
                Err(CodecError::Newer { found, known }) => {
                    Err(ArchiveError::Newer { found, known })
                }
                Err(error) => Err(ArchiveError::Corrupt(format!(
                    "the snapshot is corrupt in block 0, at offset 0: {error}"
                ))),
                Ok(head) => Ok(head),
            },
            Err(error) => Err(classify(error)),
        };
    }
    if start.is_empty() {
        return Err(ArchiveError::NotAnArchive("the file is empty"));
    }
    if magic == HEAD_FORMAT.magic {
        return Err(ArchiveError::NotAnArchive(
            "this is a node's internal snapshot, not a file from `skein snapshot save`: start \
             that node and save a snapshot from it, or see `skein recover`",
        ));
    }
    let mut etcd_magic = [0; 4];
    let read = file.read_exact_at(&mut etcd_magic, ETCD_MAGIC_AT);
    if read.is_ok() && etcd_magic == ETCD_MAGIC {
        return Err(ArchiveError::NotAnArchive(
            "this is an etcd snapshot, which Skein cannot read: start etcd from it and copy the \
             keys, for example with `etcdctl make-mirror`",
        ));
    }
    Err(ArchiveError::NotAnArchive(
        "this is not a Skein snapshot, or it is corrupt in block 0, at offset 0",
    ))
}

/// Removes the file name from the message, because the caller adds it.
fn strip_path(path: &Path, error: ArchiveError) -> ArchiveError {
    let named = format!("{}: ", path.display());
    match error {
        ArchiveError::Corrupt(text) => {
            ArchiveError::Corrupt(text.strip_prefix(&named).unwrap_or(&text).to_owned())
        }
        other => other,
    }
}

fn classify(error: io::Error) -> ArchiveError {
    match error.kind() {
        io::ErrorKind::InvalidData => ArchiveError::Corrupt(error.to_string()),
        _ => ArchiveError::Io(error),
    }
}

/// The checksum of the file's first `length` bytes.
fn checksum(file: &File, length: u64) -> io::Result<[u8; 32]> {
    let mut sum = Sha256::new();
    let mut chunk = vec![0; READ_BYTES];
    let mut at = 0;
    while at < length {
        let wanted = usize::try_from(length - at).map_or(READ_BYTES, |left| left.min(READ_BYTES));
        file.read_exact_at(&mut chunk[..wanted], at)?;
        sum.update(&chunk[..wanted]);
        at += wanted as u64;
    }
    Ok(sum.finalize().into())
}

/// The length of an archive with this metadata and `data_bytes` of data.
pub fn archive_bytes(index: u64, meta: &[u8], data_bytes: u64) -> u64 {
    let header = HEADER_BYTES as u64;
    let head = codec::encode(FORMAT, &head_record(index, meta)).len() as u64;
    let end = codec::encode(END_FORMAT, &EndRecord { data_bytes }).len() as u64;
    let blocks = data_bytes.div_ceil(BLOCK_BYTES as u64);
    let total = (blocks + 2) * header + head + data_bytes + end;
    total.next_multiple_of(ALIGNMENT) + CHECKSUM_BYTES
}

fn head_record(index: u64, meta: &[u8]) -> HeadRecord {
    HeadRecord {
        index,
        meta: meta.to_vec(),
    }
}

/// Writes an archive. The data is passed through [`Write`].
#[derive(Debug)]
pub struct ArchiveWriter<W> {
    out: W,
    sum: Sha256,
    /// Data that does not fill a block yet.
    block: Vec<u8>,
    next_ordinal: u32,
    data_bytes: u64,
    bytes: u64,
}

impl<W: Write> ArchiveWriter<W> {
    /// Starts an archive of the state at log index `index`.
    ///
    /// # Errors
    /// An error from `out`.
    pub fn begin(out: W, index: u64, meta: &[u8]) -> io::Result<Self> {
        let mut writer = Self {
            out,
            sum: Sha256::new(),
            block: Vec::with_capacity(BLOCK_BYTES),
            next_ordinal: 0,
            data_bytes: 0,
            bytes: 0,
        };
        let head = codec::encode(FORMAT, &head_record(index, meta));
        writer.put(Kind::Head, &head)?;
        Ok(writer)
    }

    /// Writes the remaining data, the end block and the checksum.
    ///
    /// # Errors
    /// An error from `out`.
    pub fn finish(mut self) -> io::Result<W> {
        self.put_block()?;
        let end = EndRecord {
            data_bytes: self.data_bytes,
        };
        self.put(Kind::End, &codec::encode(END_FORMAT, &end))?;
        let zeros = self.bytes.next_multiple_of(ALIGNMENT) - self.bytes;
        let mut rest = vec![0; usize::try_from(zeros).map_err(io::Error::other)?];
        self.sum.update(&rest);
        rest.extend_from_slice(&self.sum.finalize());
        self.out.write_all(&rest)?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn put_block(&mut self) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let block = std::mem::take(&mut self.block);
        self.put(Kind::Data, &block)?;
        self.data_bytes += block.len() as u64;
        self.block = block;
        self.block.clear();
        Ok(())
    }

    fn put(&mut self, kind: Kind, payload: &[u8]) -> io::Result<()> {
        let header = block::header(kind, self.next_ordinal, payload)?;
        for part in [&header[..], payload] {
            self.sum.update(part);
            self.out.write_all(part)?;
            self.bytes += part.len() as u64;
        }
        self.next_ordinal += 1;
        Ok(())
    }
}

impl<W: Write> Write for ArchiveWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(BLOCK_BYTES - self.block.len());
        self.block.extend_from_slice(&bytes[..taken]);
        if self.block.len() == BLOCK_BYTES {
            self.put_block()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use super::*;

    fn archive(meta: &[u8], data: &[u8]) -> Vec<u8> {
        let mut writer = ArchiveWriter::begin(Vec::new(), 7, meta).unwrap();
        writer.write_all(data).unwrap();
        writer.finish().unwrap()
    }

    struct Fixture {
        temp: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Self {
            let temp = tempfile::tempdir().unwrap();
            Self { temp }
        }

        fn file(&self, bytes: &[u8]) -> PathBuf {
            let path = self.temp.path().join("a");
            fs::write(&path, bytes).unwrap();
            path
        }

        fn error_text(&self, bytes: &[u8]) -> String {
            Archive::open(&self.file(bytes)).unwrap_err().to_string()
        }
    }

    #[test]
    fn round_trips_with_the_predicted_length() {
        let fixture = Fixture::new();
        for length in [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, 3 * BLOCK_BYTES + 5] {
            let data: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let bytes = archive(b"meta", &data);
            assert_eq!(bytes.len() as u64, archive_bytes(7, b"meta", length as u64));
            // etcdctl requires this of a file that it saves.
            assert_eq!(bytes.len() % 512, 32);
            let found = Archive::open(&fixture.file(&bytes)).unwrap();
            assert_eq!(found.bytes(), bytes.len() as u64);
            assert_eq!(found.sha256(), bytes[bytes.len() - 32..]);
            let snapshot = found.snapshot();
            assert_eq!((snapshot.index(), &snapshot.meta()[..]), (7, &b"meta"[..]));
            let blocks: Vec<_> = snapshot.blocks().map(Result::unwrap).collect();
            assert_eq!(blocks.concat(), data);
        }
    }

    #[test]
    fn detects_every_changed_byte_and_truncation() {
        let fixture = Fixture::new();
        let good = archive(b"m", &[9; 300]);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(Archive::open(&fixture.file(&bad)).is_err(), "byte {at}");
            let path = fixture.file(&good[..at]);
            assert!(Archive::open(&path).is_err(), "cut at {at}");
        }
        let longer = [&good[..], &[0]].concat();
        assert!(fixture.error_text(&longer).contains("bytes, expected"));
    }

    #[test]
    fn reports_the_block_and_offset_of_corruption() {
        let fixture = Fixture::new();
        let good = archive(b"m", &vec![9; 2 * BLOCK_BYTES]);
        let second = good.len() - BLOCK_BYTES;
        let mut bad = good.clone();
        bad[second] ^= 1;
        let message = fixture.error_text(&bad);
        assert!(message.contains("in block 2, at offset 262"), "{message}");
        assert!(message.contains("checksum"), "{message}");
        let cut = fixture.error_text(&good[..second]);
        assert!(cut.contains("in block 2") && cut.contains("ends"), "{cut}");
        let mut tail = good;
        *tail.last_mut().unwrap() ^= 1;
        let message = fixture.error_text(&tail);
        assert!(message.contains("file checksum"), "{message}");
    }

    #[test]
    fn identifies_files_that_are_not_archives() {
        let fixture = Fixture::new();
        let assert_rejected = |bytes: &[u8], expected: &str| {
            let error = Archive::open(&fixture.file(bytes)).unwrap_err();
            assert!(matches!(error, ArchiveError::NotAnArchive(_)), "{error:?}");
            assert!(error.to_string().contains(expected), "{error}");
        };
        assert_rejected(b"", "empty");
        assert_rejected(&[b'x'; 4096], "not a Skein snapshot");
        let mut etcd = vec![0; 4096];
        etcd[16..20].copy_from_slice(&ETCD_MAGIC);
        assert_rejected(&etcd, "etcd");
        let head = codec::encode(HEAD_FORMAT, &head_record(1, b""));
        let header = block::header(Kind::Head, 0, &head).unwrap();
        assert_rejected(&[&header[..], &head].concat(), "internal snapshot");
        let error = Archive::open(fixture.temp.path()).unwrap_err();
        assert!(error.to_string().contains("not a regular file"), "{error}");
    }

    #[test]
    fn distinguishes_a_newer_format_from_corruption() {
        let fixture = Fixture::new();
        let newer = Format {
            version: 2,
            ..FORMAT
        };
        let head = codec::encode(newer, &head_record(1, b""));
        let header = block::header(Kind::Head, 0, &head).unwrap();
        let error = Archive::open(&fixture.file(&[&header[..], &head].concat()));
        let expected = matches!(error, Err(ArchiveError::Newer { found: 2, known: 1 }));
        assert!(expected, "{error:?}");
    }
}
