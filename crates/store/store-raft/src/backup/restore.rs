//! Creates a new single-member mesh from an archive or from a surviving member's state.
//!
//! No member, vote or node id of the old mesh is kept, so the two can never be confused.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use model::{MeshId, NodeId, Version};
use openraft::LogId as RaftLogId;
use store_disk::{DataDir, SnapshotStore, StagingError, Wal, WalOptions};
use store_mvcc::{Image, ImageMeta, KeyRange, KeyValue, SharedKeyValue};

use crate::backup::archive::{ArchiveInfo, ArchiveReadError, read_archive};
use crate::log::start_after;
use crate::receipts::Receipts;
use crate::snapshot;
use crate::state_machine::check_version;
use crate::types::{LeaderId, MemberInfo, Membership, SnapshotMeta, StoredMembership};

/// The key that records a restore with a revision bump. It is the write that creates the new
/// revision.
const RESTORED_KEY: &str = "/skein/restored";

/// A new mesh starts at the revision that one would have reached with 100,000 writes a second since
/// 2026. Unlike a fixed step, that also exceeds the revisions of an earlier restore of the same
/// snapshot. For 30 years it has at most 14 digits, which even Lua prints exactly.
const REVISION_EPOCH: Duration = Duration::from_secs(1_767_225_600);
const REVISION_MICROS: u128 = 10;
/// The revisions that are skipped if the clock is too far behind for that.
const FALLBACK_GAP: i64 = 1_000_000_000;

/// An error from creating a new mesh.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The archive cannot be used. Nothing was changed.
    #[error(transparent)]
    Archive(#[from] ArchiveReadError),
    /// The state needs another version of the binary. Nothing was changed.
    #[error("{0}")]
    Version(String),
    /// The data directory cannot be created.
    #[error(transparent)]
    Directory(#[from] StagingError),
    /// A write failed.
    #[error("failed to write the state: {0}; check the disk, then try again")]
    Io(#[from] io::Error),
    /// The mesh id cannot be saved.
    #[error(transparent)]
    Save(#[from] store_disk::SaveError),
}

/// The ids of a newly created mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    /// The new mesh id.
    pub mesh_id: MeshId,
    /// The id of its only member.
    pub node_id: NodeId,
}

/// Restores an archive into `data_dir`, which must be absent or empty, as the only member of a new
/// mesh. Blocks.
///
/// The mesh [skips](skip_lost_revisions) revisions, or with `bump` it starts that many after the
/// archive's, with its history compacted. `add` writes any other files; no node can start on the
/// directory until it returns.
///
/// # Errors
/// [`RestoreError`].
pub fn restore(
    archive: &Path,
    data_dir: &Path,
    bump: Option<i64>,
    add: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<(NewCluster, ArchiveInfo, Image), RestoreError> {
    let (info, image) = read_archive(archive)?;
    let image = prepare_restore(image, bump)?;
    let created = create_cluster(&image, info.index, data_dir, add)?;
    Ok((created, info, image))
}

/// The first step of [`restore`] after reading the archive: checks the version and raises the
/// revision.
///
/// # Errors
/// [`RestoreError`].
pub fn prepare_restore(image: Image, bump: Option<i64>) -> Result<Image, RestoreError> {
    let image = match bump {
        Some(bump) => bumped(&image, bump)?,
        None => skip_lost_revisions(image, SystemTime::now()),
    };
    check_version(Version::CURRENT, &image)
        .map_err(|error| RestoreError::Version(error.to_string()))?;
    Ok(image)
}

/// Continues after every revision that the lost mesh can have issued, so that fencing tokens keep
/// rising. A client that has seen a lost write gets a compaction error.
pub fn skip_lost_revisions(image: Image, now: SystemTime) -> Image {
    let next = revision_after_loss(image.revision(), now);
    image.skipped_to(next)
}

/// The revision at which a store continues if it has lost the history after `revision`.
pub fn revision_after_loss(revision: i64, now: SystemTime) -> i64 {
    match revision_at(now) {
        by_clock if by_clock > revision => by_clock,
        _ => revision.saturating_add(FALLBACK_GAP),
    }
}

/// The lowest revision that a skip at `time` leads to; 0 if the time is out of range.
pub fn revision_at(time: SystemTime) -> i64 {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH + REVISION_EPOCH);
    i64::try_from(elapsed.unwrap_or_default().as_micros() / REVISION_MICROS).unwrap_or(0)
}

/// The live keys at a later revision, without history. Every revision needs a write, so this one
/// writes [`RESTORED_KEY`].
fn bumped(image: &Image, bump: i64) -> Result<Image, RestoreError> {
    let before = image.meta();
    let revision = before.revision.saturating_add(bump);
    let meta = ImageMeta {
        revision,
        compact_revision: revision,
        ..before
    };
    let value = format!("{{\"from_revision\":{}}}", before.revision);
    let marker = KeyValue {
        key: RESTORED_KEY.into(),
        value: value.into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        ..KeyValue::default()
    };
    let everything = KeyRange::all();
    let current = image
        .live(&everything)
        .filter(|kv| kv.key() != RESTORED_KEY.as_bytes());
    let kvs = current.cloned().chain([SharedKeyValue::from(marker)]);
    let leases = image.leases().copied();
    let bumped = Image::from_key_values(meta, kvs, leases);
    let bumped = bumped.map_err(|error| RestoreError::from(io::Error::other(error)))?;
    // Authentication stays in effect in the new mesh.
    Ok(bumped
        .with_auth(image.auth().clone())
        .with_key_history(image.key_history().clone()))
}

/// Creates `data_dir` for the only member of a new mesh, with `image` as the state at log index
/// `index`. Blocks.
///
/// # Errors
/// [`RestoreError`].
pub fn create_cluster(
    image: &Image,
    index: u64,
    data_dir: &Path,
    add: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<NewCluster, RestoreError> {
    let staged = DataDir::stage(data_dir)?;
    let data = staged.data();
    let node_id = data.identity().node_id;
    let mesh_id = MeshId(rand::random_range(1..=u64::MAX));
    data.save_mesh(mesh_id)?;
    let snapshots = SnapshotStore::open(data)?;
    let meta = first_meta(node_id, mesh_id, index);
    snapshot::write(&snapshots, &meta, image, &Receipts::default())?;
    drop(snapshots);
    let (wal, _) = Wal::open(data, WalOptions::default()).map_err(io::Error::other)?;
    if let Some(last) = &meta.last_log_id {
        start_after(&wal, last)?;
    }
    drop(wal);
    add(data_dir)?;
    staged.finish()?;
    Ok(NewCluster { mesh_id, node_id })
}

/// The start of the new log: an entry without a leader, like the first entry of any cluster, that
/// makes `node` the only voter. Its name and addresses are recorded when it starts, as for a node
/// that moved.
fn first_meta(node: NodeId, mesh_id: MeshId, index: u64) -> SnapshotMeta {
    let leader = LeaderId {
        term: 0,
        node_id: NodeId(0),
    };
    let at = RaftLogId::new(leader, index.max(1));
    let info = MemberInfo {
        mesh_id,
        ..MemberInfo::default()
    };
    let voters = vec![BTreeSet::from([node])];
    let membership = Membership::new(voters, BTreeMap::from([(node, info)]))
        .expect("the only voter is a member");
    SnapshotMeta {
        last_log_id: Some(at),
        last_membership: StoredMembership::new(Some(at), membership),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_restore_of_a_snapshot_starts_above_the_writes_of_the_last() {
        let at = |seconds| SystemTime::UNIX_EPOCH + REVISION_EPOCH + Duration::from_secs(seconds);
        let first = skip_lost_revisions(Image::default(), at(100));
        let second = skip_lost_revisions(Image::default(), at(160));
        assert_eq!(second.revision() - first.revision(), 60 * 100_000);
        for wrong in [at(99), SystemTime::UNIX_EPOCH] {
            let next = skip_lost_revisions(first.clone(), wrong);
            assert_eq!(next.revision() - first.revision(), FALLBACK_GAP);
        }
    }
}
