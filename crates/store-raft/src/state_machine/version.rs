//! Whether a node's version goes with the mesh's.
//!
//! Owns the verdict, and the look ahead: a state on the disk may be from before the mesh came to the
//! version that it has now.

use std::io;

use model::Version;
use openraft::EntryPayload;
use prost::Message;
use store_api::skeinpb as pb;
use store_mvcc::{Command, Image, Machine, Proposal};

use super::{Payload, State};
use crate::convert;
use crate::log::LogStore;
use crate::store::StartError;

/// A node's version does not go with the mesh's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node runs version {local}, and the mesh is at version {cluster}: {}",
    remedy(*.local, *.cluster)
)]
pub(crate) struct VersionMismatch {
    local: Version,
    cluster: Version,
}

impl From<VersionMismatch> for io::Error {
    fn from(mismatch: VersionMismatch) -> Self {
        Self::other(mismatch)
    }
}

/// Why a store with that fault does not start.
pub(super) fn start_error(error: io::Error) -> StartError {
    match error.downcast::<VersionMismatch>() {
        Ok(mismatch) => StartError::Version(mismatch.to_string()),
        Err(other) => StartError::Raft(other.to_string()),
    }
}

fn remedy(local: Version, cluster: Version) -> String {
    if local < cluster {
        format!("run version {cluster} or the one after it")
    } else {
        "upgrade every node by one minor version at a time, this one too".to_owned()
    }
}

/// Whether a node of version `own` can go on from `image`. Before the members agreed on a version,
/// nobody knows better.
pub(crate) fn check_version(local: Version, image: &Image) -> Result<(), VersionMismatch> {
    match image.meta().version {
        Some(agreed) if !local.is_compatible_with(agreed.version) => Err(VersionMismatch {
            local,
            cluster: agreed.version,
        }),
        _ => Ok(()),
    }
}

/// The first entry after `state` with which the mesh is at a version that `own` goes with, as far as
/// this node's log reaches. Blocks.
pub(super) fn first_compatible_index(
    local: Version,
    state: &State,
    log: &LogStore,
) -> io::Result<Option<u64>> {
    // Only the steps of the version are taken in it.
    let mut machine = Machine::from_image(state.image.clone());
    let end = log.last_index().map_or(0, |last| last + 1);
    let mut next = state.applied_index() + 1;
    while next < end {
        let entries = log.read_batch(next..end)?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            next = entry.log_id.index + 1;
            for step in version_changes(entry.payload) {
                machine.apply(&step);
            }
            if check_version(local, &machine.image()).is_ok() {
                return Ok(Some(entry.log_id.index));
            }
        }
    }
    Ok(None)
}

/// What an entry does to the version. What cannot be read is none of it: applying it will tell.
fn version_changes(payload: Payload) -> impl Iterator<Item = Proposal> {
    let batch = match payload {
        EntryPayload::Normal(batch) => pb::Batch::decode(batch.0).ok(),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    };
    let proposals = batch.into_iter().flat_map(|batch| batch.proposals);
    proposals
        .filter_map(|proposal| convert::proposal_from_pb(proposal).ok())
        .filter(|proposal| matches!(proposal.command, Command::SetClusterVersion(_)))
}
