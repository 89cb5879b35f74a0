//! Archives: the store's state as one file, for `skein snapshot save` and `restore`.
//!
//! An archive is produced from an image, so it never blocks writes.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use model::{MeshId, NodeId, Version};
use prost::Message;
use store_api::skeinpb as pb;
use store_disk::{Archive, ArchiveError, ArchiveWriter, archive_bytes};
use store_mvcc::{Image, Outline};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::convert;
use crate::snapshot::{self, SelectedValues, Values};
use crate::store::Store;

/// The size of each streamed chunk.
const CHUNK_BYTES: usize = 256 * 1024;
/// How many chunks are buffered for the receiver.
const CHUNKS_BUFFERED: usize = 2;

/// An archive's metadata, size and checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveInfo {
    /// The version of the binary that wrote it.
    pub written_by: String,
    /// When it was taken, by that node's clock.
    pub taken: SystemTime,
    /// The mesh that it was taken from.
    pub mesh_id: Option<MeshId>,
    /// The node that it was taken from.
    pub node_id: NodeId,
    /// The last log index that it includes, or 0 for none.
    pub index: u64,
    /// The length of the file.
    pub bytes: u64,
    /// The file's SHA-256 checksum.
    pub sha256: [u8; 32],
    /// Opaque bytes that were added with [`copy_with_attachment`].
    pub attachment: Option<Bytes>,
    /// Opaque bytes from the node that took it: its encrypted data keys.
    pub envelope: Option<Bytes>,
}

/// The point in a mesh's history that an archive holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchivePosition {
    /// The mesh that it was taken from.
    pub mesh_id: Option<MeshId>,
    /// The last log index that it includes.
    pub index: u64,
}

impl ArchivePosition {
    /// Reads only the start of the file. Blocks.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn read(path: &Path) -> Result<Self, ArchiveError> {
        let (index, meta) = Archive::peek(path)?;
        let meta = pb::ArchiveMeta::decode(&meta[..]).map_err(corrupt)?;
        let mesh_id = (meta.mesh_id != 0).then_some(MeshId(meta.mesh_id));
        Ok(Self { mesh_id, index })
    }
}

/// Further fields of [`pb::ArchiveMeta`]. Readers that do not know one skip it.
#[derive(Message)]
struct Extensions {
    #[prost(bytes = "bytes", optional, tag = "100")]
    attachment: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "101")]
    envelope: Option<Bytes>,
}

impl Extensions {
    /// Concatenating protobuf messages merges their fields.
    fn added_to(&self, meta: &[u8]) -> Bytes {
        [meta, &self.encode_to_vec()].concat().into()
    }
}

/// An error from reading an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveReadError {
    /// The file is unreadable or corrupt, or is not an archive.
    #[error(transparent)]
    File(#[from] ArchiveError),
    /// The archive is intact, but its cluster version is newer than this binary.
    #[error(
        "the snapshot has cluster version {needs}, but this is version {local}; run version \
         {needs}"
    )]
    Newer {
        /// The archive's cluster version.
        needs: Version,
        /// This binary's version.
        local: Version,
    },
}

/// Reads and verifies an entire archive. Blocks.
///
/// # Errors
/// [`ArchiveReadError`], with the location of any corruption.
pub fn read_archive(path: &Path) -> Result<(ArchiveInfo, Image), ArchiveReadError> {
    read(path, Values::Copied)
}

/// Like [`read_archive`], without the memory for the applications' values.
///
/// # Errors
/// Those of [`read_archive`].
pub fn verify_archive(path: &Path) -> Result<(ArchiveInfo, Outline), ArchiveReadError> {
    read(path, Values::Abridged).map(|(info, image)| (info, Outline(image)))
}

/// Reads the current values without a lease whose keys `select` accepts. It verifies the archive's
/// checksums, and needs memory only for those values. Blocks.
///
/// # Errors
/// Those of [`read_archive`].
pub fn read_archived_values(
    path: &Path,
    select: impl FnMut(&[u8]) -> bool,
) -> Result<SelectedValues, ArchiveReadError> {
    let archive = Archive::open(path)?;
    // This refuses a newer version.
    ArchiveInfo::of(&archive)?;
    Ok(snapshot::read_selected(archive.snapshot().blocks(), select).map_err(corrupt)?)
}

fn read(path: &Path, values: Values<'_>) -> Result<(ArchiveInfo, Image), ArchiveReadError> {
    let archive = Archive::open(path)?;
    let info = ArchiveInfo::of(&archive)?;
    let (image, _) = snapshot::read(archive.snapshot(), values).map_err(corrupt)?;
    Ok((info, image))
}

/// Writes `archive` to `out`, with bytes that the store does not interpret under its checksum. Blocks.
///
/// # Errors
/// An error from reading `archive`, or from `out`.
pub fn copy_with_attachment<W: Write>(archive: &Archive, bytes: Bytes, out: W) -> io::Result<W> {
    let contents = archive.snapshot();
    let extensions = Extensions {
        attachment: Some(bytes),
        envelope: None,
    };
    let meta = extensions.added_to(contents.meta());
    let mut writer = ArchiveWriter::begin(out, contents.index(), &meta)?;
    for block in contents.blocks() {
        writer.write_all(&block?)?;
    }
    writer.finish()
}

impl ArchiveInfo {
    /// Decodes the metadata of `archive`, without loading its state.
    ///
    /// # Errors
    /// [`ArchiveReadError`].
    pub fn of(archive: &Archive) -> Result<Self, ArchiveReadError> {
        let contents = archive.snapshot();
        let meta = pb::ArchiveMeta::decode(contents.meta().clone()).map_err(corrupt)?;
        let local = Version::CURRENT;
        if let Some(needs) = meta.needs {
            let needs = convert::version_from_pb(needs).map_err(corrupt)?;
            if needs > local {
                return Err(ArchiveReadError::Newer { needs, local });
            }
        }
        let extensions = Extensions::decode(contents.meta().clone()).map_err(corrupt)?;
        Ok(Self {
            written_by: meta.written_by,
            taken: UNIX_EPOCH + Duration::from_millis(meta.taken_ms),
            mesh_id: (meta.mesh_id != 0).then_some(MeshId(meta.mesh_id)),
            node_id: NodeId(meta.node_id),
            index: contents.index(),
            bytes: archive.bytes(),
            sha256: archive.sha256(),
            attachment: extensions.attachment,
            envelope: extensions.envelope,
        })
    }
}

fn corrupt(error: impl std::fmt::Display) -> ArchiveError {
    ArchiveError::Corrupt(error.to_string())
}

/// An archive that is ready to be streamed or written. Its bytes are produced on demand.
#[derive(Debug, Clone)]
pub struct PendingArchive {
    image: Image,
    index: u64,
    meta: Bytes,
    record_bytes: u64,
}

impl Store {
    /// Prepares an archive of this member's latest state.
    pub async fn archive(&self) -> PendingArchive {
        let state = self.state();
        let (mesh, node) = (self.mesh_id(), self.id());
        let (store, taken) = (self.clone(), SystemTime::now());
        // Computing the size of a large store takes a while.
        let measured = host::spawn_blocking(move || {
            let index = state.applied_index();
            // First, while the node still has the keys of this image.
            let envelope = store.envelope(&state.image).map(Bytes::from);
            lifecycle::run_low_priority(|| {
                PendingArchive::new(state.image, index, mesh, node, taken).with_envelope(envelope)
            })
        });
        match measured.await {
            Ok(archive) => archive,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

impl PendingArchive {
    /// An archive of `image`, the state of `node` at log entry `index`. An unfinished import is
    /// left out, so that a restored store accepts writes.
    pub fn new(
        image: Image,
        index: u64,
        mesh: Option<MeshId>,
        node: NodeId,
        taken: SystemTime,
    ) -> Self {
        let image = image.with_import(None);
        let taken = taken.duration_since(UNIX_EPOCH).unwrap_or_default();
        let agreed = image.meta().version;
        let meta = pb::ArchiveMeta {
            written_by: env!("CARGO_PKG_VERSION").to_owned(),
            taken_ms: u64::try_from(taken.as_millis()).unwrap_or(u64::MAX),
            mesh_id: mesh.map_or(0, |id| id.0),
            node_id: node.0,
            needs: agreed.map(|agreed| convert::version_to_pb(agreed.version)),
        };
        Self {
            record_bytes: snapshot::record_bytes(&image),
            image,
            index,
            meta: meta.encode_to_vec().into(),
        }
    }

    /// Adds [`ArchiveInfo::envelope`].
    #[must_use]
    pub fn with_envelope(mut self, envelope: Option<Bytes>) -> Self {
        let extensions = Extensions {
            attachment: None,
            envelope,
        };
        self.meta = extensions.added_to(&self.meta);
        self
    }

    /// The store revision in the archive.
    pub fn revision(&self) -> i64 {
        self.image.revision()
    }

    /// Its length in bytes.
    pub fn bytes(&self) -> u64 {
        archive_bytes(self.index, &self.meta, self.record_bytes)
    }

    /// Writes the archive to `out`. Blocks.
    ///
    /// # Errors
    /// An error from `out`.
    pub fn write<W: Write>(&self, out: W) -> io::Result<W> {
        let mut writer = ArchiveWriter::begin(out, self.index, &self.meta)?;
        snapshot::write_records(&self.image, &mut writer)?;
        writer.finish()
    }

    /// Streams the archive. If the receiver takes nothing for `stall`, the stream ends short of
    /// [`Self::bytes`], which releases the image.
    pub fn chunks(self, stall: Duration) -> BoxStream<'static, Bytes> {
        ReceiverStream::new(self.send(stall)).boxed()
    }

    fn send(self, stall: Duration) -> mpsc::Receiver<Bytes> {
        let (chunks, receiver) = host::blocking_channel(CHUNKS_BUFFERED);
        let runtime = Handle::current();
        host::spawn_blocking(move || {
            let out = ChunkWriter {
                chunks,
                runtime,
                stall,
                chunk: Vec::with_capacity(CHUNK_BYTES),
            };
            // A large store keeps a core busy for a long time, which must not slow down writes.
            if let Err(error) = lifecycle::run_low_priority(|| self.write(out)) {
                tracing::info!(%error, "a snapshot download ended early");
            }
        });
        receiver
    }
}

/// Sends written bytes to a channel, in chunks.
struct ChunkWriter {
    chunks: mpsc::Sender<Bytes>,
    runtime: Handle,
    stall: Duration,
    chunk: Vec<u8>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let next = Vec::with_capacity(CHUNK_BYTES);
        let chunk = Bytes::from(std::mem::replace(&mut self.chunk, next));
        let sent = self.chunks.send_timeout(chunk, self.stall);
        self.runtime.block_on(sent).map_err(|error| match error {
            mpsc::error::SendTimeoutError::Timeout(_) => io::ErrorKind::TimedOut.into(),
            mpsc::error::SendTimeoutError::Closed(_) => io::ErrorKind::BrokenPipe.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Command, DeleteOp, GrantOp, KeyRange, Machine, Proposal, PutOp};

    use super::*;

    fn image(values: usize) -> Image {
        let mut machine = Machine::new();
        for at in 0..values {
            let put = PutOp {
                key: format!("key {at}").into(),
                value: vec![b'x'; 1 << 20].into(),
                ..PutOp::default()
            };
            let applied = machine.apply(&Proposal::new(Command::Put(put)));
            applied.result.unwrap();
        }
        machine.image()
    }

    fn pending_archive(values: usize) -> PendingArchive {
        let taken = UNIX_EPOCH + Duration::from_millis(1_234_567);
        PendingArchive::new(image(values), 3, Some(MeshId(7)), NodeId(9), taken)
    }

    #[tokio::test]
    async fn streamed_and_written_archives_match_and_round_trip() {
        let outgoing = pending_archive(3);
        let written = outgoing.write(Vec::new()).unwrap();
        assert_eq!(written.len() as u64, outgoing.bytes());
        let chunks = outgoing.clone().chunks(Duration::from_secs(60));
        let sent: Vec<Bytes> = chunks.collect().await;
        assert!(sent.iter().all(|chunk| chunk.len() <= CHUNK_BYTES));
        assert_eq!(sent.concat(), written);

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        std::fs::write(&path, &written).unwrap();
        let (info, image) = read_archive(&path).unwrap();
        assert!(image == outgoing.image);
        assert_eq!(info.taken, UNIX_EPOCH + Duration::from_millis(1_234_567));
        assert_eq!((info.mesh_id, info.node_id), (Some(MeshId(7)), NodeId(9)));
        assert_eq!(info.bytes, outgoing.bytes());

        let (verified, outline) = verify_archive(&path).unwrap();
        assert_eq!((verified, outline.hash()), (info, image.hash(i64::MAX)));
        assert!(outline.0.resident_bytes() < image.resident_bytes() / 100);
    }

    #[test]
    fn selected_values_are_the_current_ones_without_a_lease() {
        let put = |key, value| Command::Put(PutOp::new(key, value));
        let mut machine = Machine::new();
        for command in [
            put("a/compacted", "1"),
            put("a/changed", "1"),
            put("a/deleted", "1"),
            put("a/leased", "1"),
            put("b", "1"),
            Command::Compact { revision: 6 },
            put("a/changed", "2"),
            put("a/changed", "3"),
            Command::Delete(DeleteOp::new(KeyRange::key("a/deleted"))),
            Command::Grant(GrantOp {
                id: 7,
                ttl: 60,
                age_ms: 0,
            }),
            Command::Put(PutOp {
                lease: 7,
                ..PutOp::new("a/leased", "2")
            }),
        ] {
            machine.apply(&Proposal::new(command)).result.unwrap();
        }
        let archive = PendingArchive::new(machine.image(), 3, None, NodeId(9), UNIX_EPOCH);
        let mut written = archive.write(Vec::new()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            read_archived_values(&path, |key| key.starts_with(b"a/"))
        };
        let selected = read(&written).unwrap();
        assert_eq!(selected.revision, archive.revision());
        assert_eq!(
            Vec::from_iter(selected.values),
            [("a/changed", "3"), ("a/compacted", "1")].map(|(k, v)| (k.into(), v.into()))
        );
        let middle = written.len() / 2;
        written[middle] ^= 1;
        read(&written).unwrap_err();
    }

    #[tokio::test]
    async fn a_stalled_reader_gets_a_truncated_stream() {
        let outgoing = pending_archive(4);
        let bytes = outgoing.bytes();
        let mut chunks = outgoing.send(Duration::from_millis(5));
        let first = chunks.recv().await.unwrap();
        // The writer times out, and only the buffered chunks remain.
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while !chunks.is_closed() {
            assert!(
                std::time::Instant::now() < deadline,
                "the writer did not time out"
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let rest: Vec<Bytes> = ReceiverStream::new(chunks).collect().await;
        let got = first.len() + rest.iter().map(Bytes::len).sum::<usize>();
        assert!((got as u64) < bytes, "{got} of {bytes}");
    }

    #[test]
    fn rejects_an_archive_with_a_newer_cluster_version() {
        let own = Version::CURRENT;
        let newer = Version {
            minor: own.minor + 1,
            ..own
        };
        let mut outgoing = pending_archive(0);
        let meta = pb::ArchiveMeta {
            needs: Some(convert::version_to_pb(newer)),
            ..pb::ArchiveMeta::default()
        };
        outgoing.meta = meta.encode_to_vec().into();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        std::fs::write(&path, outgoing.write(Vec::new()).unwrap()).unwrap();
        let error = read_archive(&path).unwrap_err().to_string();
        assert!(error.contains(&format!("run version {newer}")), "{error}");
    }
}
