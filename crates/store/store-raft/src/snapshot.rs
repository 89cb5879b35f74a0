//! Raft snapshots: writing an image to the snapshot store, and reading it back.
//!
//! A received snapshot is not published until Raft accepts it. Until then it is a temporary file,
//! which is removed after a crash.

pub(crate) mod full_disk;
mod records;
mod transfer;

use std::io::{self, Write};

use prost::Message;
use store_api::skeinpb as pb;
use store_disk::{SealedSnapshot, Snapshot, SnapshotStore, SnapshotWriter};
use store_mvcc::Image;

pub use self::records::SelectedValues;
use self::records::corrupt;
pub(crate) use self::records::{
    Values, image_meta_from_pb, image_meta_to_pb, read_records, read_selected, record_bytes,
    write_receipts, write_records,
};
pub(crate) use self::transfer::{Checksum, chunks, receive};
use crate::receipts::Receipts;
use crate::types::SnapshotMeta;
use crate::wire;

/// The snapshot data that openraft passes around.
pub(crate) enum SnapshotFile {
    /// Durable and verified.
    Published(Snapshot),
    /// Received from the leader, complete and verified. Installing it only renames the file, which
    /// needs no more disk space.
    Received(SealedSnapshot),
}

/// Durably writes `image` as the snapshot described by `meta`. Blocks.
pub(crate) fn write(
    store: &SnapshotStore,
    meta: &SnapshotMeta,
    image: &Image,
    receipts: &Receipts,
) -> io::Result<Snapshot> {
    let mut writer = begin(store, meta)?;
    write_records(image, &mut writer)?;
    write_receipts(receipts, &mut writer)?;
    writer.finish()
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
pub(crate) fn read(snapshot: &Snapshot, values: Values<'_>) -> io::Result<(Image, Receipts)> {
    read_records(snapshot.blocks(), values)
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

/// openraft's pair of snapshot metadata and data.
pub(crate) type Received =
    openraft::Snapshot<crate::types::LeaderId, crate::types::Membership, SnapshotFile>;

#[cfg(test)]
mod tests;
