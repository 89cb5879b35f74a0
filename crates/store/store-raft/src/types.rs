//! openraft's type configuration: node id, member information, log payload and response.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use model::{MeshId, NodeId};
use openraft::impls::{BoxedErrorSource, InlineBatch, TokioRuntime, Vote, leader_id_adv};
use openraft::raft::responder::Responder;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use store_mvcc::Outcome;

/// openraft's type parameters.
///
/// Leader ids are ordered by term, then node id, so two candidates in one term never split the vote
/// permanently: the greater id wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types;

impl RaftTypeConfig for Types {
    type D = EncodedBatch;
    type R = Vec<Outcome>;
    type NodeId = NodeId;
    type Node = MemberInfo;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote<LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<NodeId, MemberInfo>;
    type Payload = EntryPayload<EncodedBatch, Membership>;
    type Entry = openraft::Entry<LeaderId, Self::Payload>;
    type AsyncRuntime = TokioRuntime;
    type Responder<T>
        = Reply<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

pub(crate) type LeaderId = leader_id_adv::LeaderId<u64, NodeId>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type VoteId = Vote<LeaderId>;
pub(crate) type Entry = openraft::Entry<LeaderId, EntryPayload<EncodedBatch, Membership>>;
pub(crate) type Membership = openraft::Membership<NodeId, MemberInfo>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;

/// Whether a majority of each set of voters agrees.
pub(crate) fn is_quorum(voters: &[BTreeSet<NodeId>], agrees: impl Fn(NodeId) -> bool) -> bool {
    voters
        .iter()
        .all(|set| 2 * set.iter().filter(|id| agrees(**id)).count() > set.len())
}

/// A member's record in the replicated membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MemberInfo {
    pub(crate) name: String,
    pub(crate) peer_addr: String,
    pub(crate) client_addr: String,
    /// The same for every member, so that the membership identifies its mesh.
    pub(crate) mesh_id: MeshId,
}

/// One log entry's commands: an encoded `skeinpb::Batch`.
///
/// The proposer encodes it once. It is stored and sent as is, and decoded only when it is applied.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct EncodedBatch(pub(crate) Bytes);

impl fmt::Debug for EncodedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.0.len())
    }
}

impl fmt::Display for EncodedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A callback that openraft calls once with a result.
pub(crate) struct Reply<T>(Box<dyn FnOnce(T) + Send>);

impl<T> Reply<T> {
    pub(crate) fn new(then: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(then))
    }
}

impl<T: OptionalSend + 'static> Responder<Types, T> for Reply<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}
