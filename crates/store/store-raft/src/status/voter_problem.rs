//! Why a voter does not count towards the failure tolerance.

use model::NodeId;
use store_api::skeinpb::VoterVerdict;
use store_api::skeinpb::voter_verdict::Health;

/// What is wrong with a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoterProblem {
    /// There is no recent evidence either way, as just after an election.
    Unconfirmed,
    /// It does not acknowledge the leader's calls.
    Silent,
    /// It lacks entries that were committed more than a request timeout ago, or it has stalled.
    Lagging,
    /// Its state differs from the majority's.
    Corrupt,
    /// Its calls to this other voter fail.
    CannotReach(NodeId),
    /// This other voter's calls to it fail.
    UnreachableFrom(NodeId),
}

pub(crate) fn to_pb(voter: NodeId, problem: Option<VoterProblem>) -> VoterVerdict {
    let (health, peer_id) = match problem {
        None => (Health::Healthy, 0),
        Some(VoterProblem::Unconfirmed) => (Health::Unconfirmed, 0),
        Some(VoterProblem::Silent) => (Health::Silent, 0),
        Some(VoterProblem::Lagging) => (Health::Lagging, 0),
        Some(VoterProblem::Corrupt) => (Health::Corrupt, 0),
        Some(VoterProblem::CannotReach(peer)) => (Health::CannotReach, peer.0),
        Some(VoterProblem::UnreachableFrom(peer)) => (Health::UnreachableFrom, peer.0),
    };
    VoterVerdict {
        node_id: voter.0,
        health: health.into(),
        peer_id,
    }
}

/// A problem that only a newer version knows is read as unconfirmed.
pub(crate) fn from_pb(verdict: &VoterVerdict) -> Option<VoterProblem> {
    Some(match verdict.health() {
        Health::Healthy => return None,
        Health::Unconfirmed => VoterProblem::Unconfirmed,
        Health::Silent => VoterProblem::Silent,
        Health::Lagging => VoterProblem::Lagging,
        Health::Corrupt => VoterProblem::Corrupt,
        Health::CannotReach => VoterProblem::CannotReach(NodeId(verdict.peer_id)),
        Health::UnreachableFrom => VoterProblem::UnreachableFrom(NodeId(verdict.peer_id)),
    })
}
