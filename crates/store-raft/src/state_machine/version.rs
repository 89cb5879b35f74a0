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
    "this node runs version {own}, and the mesh is at version {mesh}: {}",
    remedy(*.own, *.mesh)
)]
pub(crate) struct Misfit {
    own: Version,
    mesh: Version,
}

impl From<Misfit> for io::Error {
    fn from(misfit: Misfit) -> Self {
        Self::other(misfit)
    }
}

/// Why a store with that fault does not start.
pub(super) fn refused(fault: io::Error) -> StartError {
    match fault.downcast::<Misfit>() {
        Ok(misfit) => StartError::Version(misfit.to_string()),
        Err(fault) => StartError::Raft(fault.to_string()),
    }
}

fn remedy(own: Version, mesh: Version) -> String {
    if own < mesh {
        format!("run version {mesh} or the one after it")
    } else {
        "upgrade every node by one minor version at a time, this one too".to_owned()
    }
}

/// Whether a node of version `own` can go on from `image`. Before the members agreed on a version,
/// nobody knows better.
pub(crate) fn check_version(own: Version, image: &Image) -> Result<(), Misfit> {
    match image.meta().version {
        Some(agreed) if !own.fits(agreed.version) => Err(Misfit {
            own,
            mesh: agreed.version,
        }),
        _ => Ok(()),
    }
}

/// The first entry after `state` with which the mesh is at a version that `own` goes with, as far as
/// this node's log reaches. Blocks.
pub(super) fn fits_from(own: Version, state: &State, log: &LogStore) -> io::Result<Option<u64>> {
    // Only the steps of the version are taken in it.
    let mut machine = Machine::from_image(state.image.clone());
    let end = log.last_index().map_or(0, |last| last + 1);
    let mut next = state.applied_index() + 1;
    while next < end {
        let entries = log.piece(next..end)?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            next = entry.log_id.index + 1;
            for step in steps(entry.payload) {
                machine.apply(&step);
            }
            if check_version(own, &machine.image()).is_ok() {
                return Ok(Some(entry.log_id.index));
            }
        }
    }
    Ok(None)
}

/// What an entry does to the version. What cannot be read is none of it: applying it will tell.
fn steps(payload: Payload) -> impl Iterator<Item = Proposal> {
    let batch = match payload {
        EntryPayload::Normal(batch) => pb::Batch::decode(batch.0).ok(),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    };
    let proposals = batch.into_iter().flat_map(|batch| batch.proposals);
    proposals
        .filter_map(|proposal| convert::proposal_from_pb(proposal).ok())
        .filter(|proposal| matches!(proposal.command, Command::SetClusterVersion(_)))
}
