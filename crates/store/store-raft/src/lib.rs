//! One member of the replicated store: Raft over the write-ahead log, with the MVCC state machine
//! on top. [`Store`] is the entry point.
//!
//! This is the only crate that uses openraft, whose types appear in no public signature. It serves
//! no port and knows nothing of gossip: the node mounts the peer service and supplies the members.

mod backend;
mod backup;
mod config;
pub mod convert;
mod corruption_check;
mod election;
mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod health;
mod legacy;
mod linger;
mod log;
mod membership;
mod peer_service;
mod proposal;
mod provisional;
mod read_index;
mod receipts;
mod recovery;
mod retention;
mod reversion;
mod snapshot;
mod state_machine;
mod status;
mod store;
mod transport;
mod types;
mod wire;

pub use backup::archive::{
    ArchiveInfo, ArchivePosition, ArchiveReadError, PendingArchive, copy_with_attachment,
    read_archive, read_archived_values, verify_archive,
};
pub use backup::recover::{RecoverError, SurvivingState, UncommittedEntry};
pub use backup::restore::{
    NewCluster, RestoreError, create_cluster, prepare_restore, restore, revision_after_loss,
    revision_at, skip_lost_revisions,
};
pub use config::timings::{Timings, TimingsError};
pub use config::{CORRUPTION_CHECK_INTERVAL, SnapshotLimits, StoreConfig};
pub use error::StartError;
pub use membership::error::MembershipError;
pub use peer_service::PeerService;
pub use proposal::{
    InvalidProposal, PROPOSAL_BYTES_MAX, PROPOSALS_MAX, ProposeError, validate_proposal,
};
pub use read_index::{READERS_MAX, ReadError};
pub use receipts::{NOTE_BYTES_MAX, Receipt};
pub use recovery::{Recovery, RecoverySource};
pub use reversion::{DIVERGED_PREFIX, SuspectedLoss};
pub use snapshot::SelectedValues;
pub use state_machine::uncompacted::Uncompacted;
pub use status::counters::{Counters, SyncTimes};
pub use status::integrity::Integrity;
pub use status::stall::Stall;
pub use status::voter_problem::VoterProblem;
pub use status::{Leader, Member, RaftStatus, Role};
pub use store::Store;
pub use store_disk::Histogram;
pub use transport::PeerStats;
