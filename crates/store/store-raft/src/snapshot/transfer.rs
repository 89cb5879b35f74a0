//! Sends and receives snapshots as streams of chunks.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use store_api::skeinpb as pb;
use store_disk::SnapshotStore;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Received, SnapshotFile, begin, full_disk};
use crate::types::{SnapshotMeta, VoteId};
use crate::wire;

/// How many 256 KiB blocks are buffered for the network.
const BLOCKS_AHEAD: usize = 4;

/// How long the receiver waits for the next chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Streams a snapshot: its head, its blocks, and an end message with the checksum. If the file
/// cannot be read, `on_unreadable` is called and the end is omitted, so the receiver rejects the
/// transfer.
pub(crate) fn chunks(
    vote: VoteId,
    meta: &SnapshotMeta,
    file: SnapshotFile,
    on_unreadable: impl FnOnce() + Send + 'static,
) -> impl Stream<Item = pb::SnapshotChunk> + Send + 'static {
    let head = pb::SnapshotHead {
        vote: Some(wire::vote_to_pb(&vote)),
        meta: Some(wire::meta_to_pb(meta)),
    };
    let (sender, receiver) = host::blocking_channel(BLOCKS_AHEAD);
    host::spawn_blocking(move || {
        if let Err(error) = send(head, &file, &sender) {
            tracing::error!(%error, "failed to read the snapshot that another member needs");
            on_unreadable();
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
    let put = |part| host::blocking_send(out, pb::SnapshotChunk { part: Some(part) }).is_ok();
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
    let done = host::spawn_disk_io(work).await;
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
