//! Checks that this binary's version is compatible with the cluster version.
//!
//! The state on disk may predate the current cluster version, so the check also looks ahead in the
//! log.

use std::io;

use model::Version;
use openraft::EntryPayload;
use prost::Message;
use store_api::skeinpb as pb;
use store_mvcc::{Command, Image, Machine, Proposal};

use super::{Payload, State};
use crate::convert;
use crate::error::StartError;
use crate::log::LogStore;

/// This binary's version is older than the cluster version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node runs version {local}, but the cluster version is {cluster}: run version {cluster} \
     or the next minor version"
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

/// Converts an error from the compatibility check at startup.
pub(super) fn start_error(error: io::Error) -> StartError {
    match error.downcast::<VersionMismatch>() {
        Ok(mismatch) => StartError::Version(mismatch.to_string()),
        Err(other) => StartError::Raft(other.to_string()),
    }
}

/// Checks that version `local` can continue from `image`. Any version can until a cluster version
/// is set, and the data and backups of every earlier version stay readable.
pub(crate) fn check_version(local: Version, image: &Image) -> Result<(), VersionMismatch> {
    match image.meta().version {
        Some(agreed) if local < agreed.version => Err(VersionMismatch {
            local,
            cluster: agreed.version,
        }),
        _ => Ok(()),
    }
}

/// The first index after `state` in the local log at which the cluster version is compatible with
/// `local`. Blocks.
pub(super) fn first_compatible_index(
    local: Version,
    state: &State,
    log: &LogStore,
) -> io::Result<Option<u64>> {
    // A scratch machine that only receives version changes.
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

/// The version changes in an entry. Undecodable data is ignored here, and reported when it is
/// applied.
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
