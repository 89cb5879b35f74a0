//! Raft snapshots: writing an image to the snapshot store, and reading it back.
//!
//! A received snapshot is not published until Raft accepts it. Until then it is a temporary file,
//! which is removed after a crash.

pub(crate) mod full_disk;

use std::convert::Infallible;
use std::io::{self, Write};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use model::ConfigRevision;
use prost::Message;
use prost::encoding::decode_varint;
use store_api::skeinpb as pb;
use store_disk::{SealedSnapshot, Snapshot, SnapshotStore, SnapshotWriter};
use store_mvcc::{AgreedVersion, Auth, Image, ImageBuilder, ImageMeta, Lease};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::convert;
use crate::convert::auth::{auth_from_pb, auth_to_pb};
use crate::convert::leases::{LEASES_PER_PAGE, leases_from_pb, leases_to_pb};
use crate::retention::RetentionSignals;
use crate::types::{SnapshotMeta, VoteId};
use crate::wire;

/// How many 256 KiB blocks are buffered for the network.
const BLOCKS_AHEAD: usize = 4;

/// How long the receiver waits for the next chunk.
const CHUNK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// The snapshot data that openraft passes around.
pub(crate) enum SnapshotFile {
    /// Durable and verified.
    Published(Snapshot),
    /// Received from the leader, complete and verified. Installing it only renames the file, which
    /// needs no more disk space.
    Received(SealedSnapshot),
}

pub(crate) fn image_meta_to_pb(meta: ImageMeta) -> pb::ImageMeta {
    let agreed = meta.version;
    pb::ImageMeta {
        revision: meta.revision,
        compact_revision: meta.compact_revision,
        config_revision: meta.config_revision.0,
        cluster_version: agreed.map(|agreed| convert::version_to_pb(agreed.version)),
        downgrade: agreed.is_some_and(|agreed| agreed.downgrade),
        lease_clock_ms: meta.lease_clock_ms,
    }
}

pub(crate) fn image_meta_from_pb(meta: pb::ImageMeta) -> Result<ImageMeta, convert::ConvertError> {
    let version = meta.cluster_version.map(convert::version_from_pb);
    let version = version.transpose()?.map(|version| AgreedVersion {
        version,
        downgrade: meta.downgrade,
    });
    Ok(ImageMeta {
        revision: meta.revision,
        compact_revision: meta.compact_revision,
        config_revision: ConfigRevision(meta.config_revision),
        version,
        lease_clock_ms: meta.lease_clock_ms,
    })
}

/// Durably writes `image` as the snapshot described by `meta`. Blocks.
pub(crate) fn write(
    store: &SnapshotStore,
    meta: &SnapshotMeta,
    image: &Image,
) -> io::Result<Snapshot> {
    let mut writer = begin(store, meta)?;
    write_records(image, &mut writer)?;
    writer.finish()
}

/// Encodes an image as length-delimited records.
pub(crate) fn write_records(image: &Image, out: &mut impl Write) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    each_record(image, |record| {
        buffer.clear();
        record
            .encode_length_delimited(&mut buffer)
            .expect("the buffer grows on demand");
        out.write_all(&buffer)
    })
}

/// The number of bytes that [`write_records`] writes.
pub(crate) fn record_bytes(image: &Image) -> u64 {
    let mut bytes = 0;
    let counted: Result<(), Infallible> = each_record(image, |record| {
        let length = record.encoded_len();
        bytes += (prost::length_delimiter_len(length) + length) as u64;
        Ok(())
    });
    match counted {
        Ok(()) => bytes,
    }
}

fn each_record<E>(
    image: &Image,
    mut visit: impl FnMut(pb::SnapshotRecord) -> Result<(), E>,
) -> Result<(), E> {
    use pb::snapshot_record::Kind;
    let head = Kind::Image(image_meta_to_pb(image.meta()));
    let kvs = image
        .key_values()
        .map(|kv| Kind::Row(convert::stored_kv_to_pb(kv)));
    let leases: Vec<Lease> = image.leases().copied().collect();
    let leases = leases
        .chunks(LEASES_PER_PAGE)
        .map(|page| Kind::Leases(leases_to_pb(page, &[])));
    // Most stores have no users.
    let auth = (*image.auth() != Auth::default()).then(|| Kind::Auth(auth_to_pb(image.auth())));
    let head = std::iter::once(head).chain(auth);
    let mut records = head.chain(leases).chain(kvs);
    records.try_for_each(|kind| visit(pb::SnapshotRecord { kind: Some(kind) }))
}

fn begin(store: &SnapshotStore, meta: &SnapshotMeta) -> io::Result<SnapshotWriter> {
    let index = meta.last_log_id.map_or(0, |id| id.index);
    store.begin(index, &wire::meta_to_pb(meta).encode_to_vec())
}

/// Decodes a snapshot's metadata.
pub(crate) fn meta(snapshot: &Snapshot) -> io::Result<SnapshotMeta> {
    let meta = pb::SnapshotMeta::decode(snapshot.meta().clone()).map_err(corrupt)?;
    Ok(wire::meta_from_pb(meta)?)
}

/// Reads the image. Blocks.
pub(crate) fn read(snapshot: &Snapshot) -> io::Result<Image> {
    read_records(snapshot.blocks())
}

/// Decodes the output of [`write_records`], however it is split into blocks.
pub(crate) fn read_records(blocks: impl Iterator<Item = io::Result<Bytes>>) -> io::Result<Image> {
    use pb::snapshot_record::Kind;
    let mut records = Records {
        blocks,
        buffer: BytesMut::new(),
    };
    let Some(Kind::Image(meta)) = records.next()? else {
        return Err(corrupt("the first record is not the image metadata"));
    };
    let mut builder = ImageBuilder::new(image_meta_from_pb(meta).map_err(corrupt)?);
    while let Some(kind) = records.next()? {
        match kind {
            Kind::Row(kv) => builder
                .push(convert::stored_kv_from_pb(kv).map_err(corrupt)?)
                .map_err(corrupt)?,
            Kind::Leases(page) => {
                for lease in leases_from_pb(&page).map_err(corrupt)? {
                    builder.push_lease(lease).map_err(corrupt)?;
                }
            }
            Kind::Auth(auth) => builder.set_auth(auth_from_pb(auth).map_err(corrupt)?),
            Kind::Image(_) => return Err(corrupt("duplicate image metadata")),
        }
    }
    builder.finish().map_err(corrupt)
}

fn corrupt(reason: impl ToString) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("corrupt snapshot: {}", reason.to_string()),
    )
}

/// The records in a snapshot's blocks; a record may span blocks.
struct Records<B> {
    blocks: B,
    buffer: BytesMut,
}

impl<B: Iterator<Item = io::Result<Bytes>>> Records<B> {
    fn next(&mut self) -> io::Result<Option<pb::snapshot_record::Kind>> {
        let length = loop {
            if let Some(length) = self.take_length()? {
                break length;
            }
            if !self.fill()? {
                let rest = self.buffer.is_empty();
                return if rest {
                    Ok(None)
                } else {
                    Err(corrupt("truncated record length"))
                };
            }
        };
        while self.buffer.len() < length {
            if !self.fill()? {
                return Err(corrupt("truncated record"));
            }
        }
        let record = pb::SnapshotRecord::decode(self.buffer.split_to(length)).map_err(corrupt)?;
        let unknown = || corrupt("unknown record type; run at least the version that wrote it");
        record.kind.ok_or_else(unknown).map(Some)
    }

    /// The next record's length, once all of its bytes are buffered.
    fn take_length(&mut self) -> io::Result<Option<usize>> {
        let complete = self.buffer.iter().take(10).any(|byte| byte & 0x80 == 0);
        if !complete {
            return if self.buffer.len() < 10 {
                Ok(None)
            } else {
                Err(corrupt("invalid record length"))
            };
        }
        let length = decode_varint(&mut self.buffer).map_err(corrupt)?;
        usize::try_from(length).map(Some).map_err(corrupt)
    }

    fn fill(&mut self) -> io::Result<bool> {
        match self.blocks.next().transpose()? {
            Some(block) => self.buffer.extend_from_slice(&block),
            None => return Ok(false),
        }
        Ok(true)
    }
}

/// Durably adds a snapshot to `store`, unless it is already there. Blocks.
pub(crate) fn persist(store: &SnapshotStore, file: SnapshotFile) -> io::Result<Snapshot> {
    let snapshot = match file {
        SnapshotFile::Received(sealed) => return sealed.publish(),
        SnapshotFile::Published(snapshot) => snapshot,
    };
    let ours = store
        .newest()
        .is_some_and(|newest| newest.path() == snapshot.path());
    if ours {
        return Ok(snapshot);
    }
    let mut writer = store.begin(snapshot.index(), snapshot.meta())?;
    for block in snapshot.blocks() {
        writer.write_all(&block?)?;
    }
    writer.finish()
}

/// Streams a snapshot: its head, its blocks, and an end message with the checksum. If the file
/// cannot be read, `on_unreadable` is called and the end is omitted, so the receiver rejects the
/// transfer.
pub(crate) fn chunks(
    vote: VoteId,
    meta: &SnapshotMeta,
    file: SnapshotFile,
    outgoing: Arc<RetentionSignals>,
) -> impl Stream<Item = pb::SnapshotChunk> + Send + 'static {
    let head = pb::SnapshotHead {
        vote: Some(wire::vote_to_pb(&vote)),
        meta: Some(wire::meta_to_pb(meta)),
    };
    let (sender, receiver) = mpsc::channel(BLOCKS_AHEAD);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = send(head, &file, &sender) {
            tracing::error!(%error, "failed to read the snapshot that another member needs");
            outgoing.snapshot_unreadable.notify_one();
        }
    });
    ReceiverStream::new(receiver)
}

fn send(
    head: pb::SnapshotHead,
    file: &SnapshotFile,
    out: &mpsc::Sender<pb::SnapshotChunk>,
) -> io::Result<()> {
    use pb::snapshot_chunk::Part;
    let SnapshotFile::Published(snapshot) = file else {
        return Err(io::Error::other("only a published snapshot can be sent"));
    };
    // A send fails when the receiver is gone, and then there is nothing left to do.
    let put = |part| {
        out.blocking_send(pb::SnapshotChunk { part: Some(part) })
            .is_ok()
    };
    let mut checksum = Checksum::default();
    let mut connected = put(Part::Head(head));
    for block in snapshot.blocks() {
        if !connected {
            return Ok(());
        }
        let block = block?;
        checksum.add(&block);
        connected = put(Part::Data(block));
    }
    put(Part::End(checksum.end()));
    Ok(())
}

/// The CRC-32 and total length of a snapshot's chunks.
#[derive(Default)]
pub(crate) struct Checksum {
    crc: crc32fast::Hasher,
    length: u64,
}

impl Checksum {
    pub(crate) fn add(&mut self, chunk: &Bytes) {
        self.crc.update(chunk);
        self.length += chunk.len() as u64;
    }

    pub(crate) fn end(self) -> pb::SnapshotEnd {
        pb::SnapshotEnd {
            crc32: self.crc.finalize(),
            length: self.length,
        }
    }
}

/// openraft's pair of snapshot metadata and data.
pub(crate) type Received = openraft::Snapshot<
    crate::types::LeaderId,
    model::NodeId,
    crate::types::MemberInfo,
    SnapshotFile,
>;

/// Receives and verifies a snapshot, so that only a rename remains when Raft installs it: an error
/// at that point would stop the store. `on_chunk` is called with the sender's vote for each chunk,
/// as proof that the leader is alive.
pub(crate) async fn receive(
    mut chunks: impl Stream<Item = Result<pb::SnapshotChunk, Status>> + Unpin,
    store: &SnapshotStore,
    on_chunk: impl Fn(&VoteId),
) -> Result<(VoteId, Received), Status> {
    use pb::snapshot_chunk::Part;
    let Some(Part::Head(head)) = next_part(&mut chunks).await? else {
        return Err(Status::invalid_argument(
            "skein: the snapshot does not start with a head message",
        ));
    };
    let vote = wire::vote_from_pb(head.vote.as_ref())?;
    on_chunk(&vote);
    let meta = head.meta.ok_or(wire::WireError::Missing("meta"))?;
    let meta = wire::meta_from_pb(meta)?;
    let created = begin(store, &meta);
    let mut writer = into_status(created).await?;
    let mut checksum = Checksum::default();
    loop {
        match next_part(&mut chunks).await? {
            Some(Part::Data(chunk)) => {
                on_chunk(&vote);
                checksum.add(&chunk);
                writer = off_runtime(move || {
                    writer.write_all(&chunk)?;
                    Ok(writer)
                })
                .await?;
            }
            Some(Part::End(end)) if end == checksum.end() => break,
            Some(Part::End(_)) => {
                return Err(Status::data_loss(
                    "skein: the snapshot's checksum does not match",
                ));
            }
            Some(Part::Head(_)) | None => {
                return Err(Status::data_loss("skein: the snapshot is truncated"));
            }
        }
    }
    let sealed = off_runtime(move || writer.seal()).await?;
    let snapshot = SnapshotFile::Received(sealed);
    Ok((vote, Received { meta, snapshot }))
}

async fn next_part(
    chunks: &mut (impl Stream<Item = Result<pb::SnapshotChunk, Status>> + Unpin),
) -> Result<Option<pb::snapshot_chunk::Part>, Status> {
    let next = tokio::time::timeout(CHUNK_TIMEOUT, chunks.next());
    let timed_out =
        |_| Status::deadline_exceeded("skein: timed out waiting for the next snapshot chunk");
    let chunk = next.await.map_err(timed_out)?.transpose()?;
    Ok(chunk.and_then(|chunk| chunk.part))
}

/// Runs `work` off the runtime, because a write can block on the disk.
async fn off_runtime<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    into_status(done.unwrap_or_else(|join_error| Err(io::Error::other(join_error)))).await
}

/// Converts a disk error to a status for the sender. The sender retries immediately, and only an
/// operator can free space, so the response to a full disk is delayed.
async fn into_status<T>(result: io::Result<T>) -> Result<T, Status> {
    let error = match result {
        Ok(done) => return Ok(done),
        Err(error) => error,
    };
    if store_disk::is_disk_full(&error) {
        tracing::error!(%error, "not enough disk space for the leader's snapshot; this member cannot catch up until \
             space is freed");
        tokio::time::sleep(full_disk::RETRY_INTERVAL).await;
    }
    let text = format!("skein: failed to store the snapshot: {error}");
    Err(Status::unavailable(text))
}

#[cfg(test)]
mod tests;
