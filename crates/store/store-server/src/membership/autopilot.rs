//! Automatic membership changes on the leader: it promotes learners that have caught up, replaces a
//! dead voter with its successor, and removes members that have been dead for a long time.
//!
//! It makes one change at a time, and no change reduces the number of working voters. Whether a
//! member is dead comes from the node, through [`Liveness`].

mod dead_members;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lifecycle::Shutdown;
use model::{NodeId, Version};
use store_raft::{MembershipError, RaftStatus, Role, Store};
use tokio::time::{Instant, MissedTickBehavior, interval};

use self::dead_members::DeadMembers;

/// How often the leader checks the membership.
const INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of voters. Further nodes stay learners, which serve and forward requests just
/// the same. More voters would make every write wait for more disks.
pub const VOTERS_MAX: usize = 7;

/// The autopilot never reduces the voters below this. Two voters tolerate no failure, so removing a
/// dead third gains nothing, and it may come back.
pub const VOTERS_MIN: usize = 3;

/// The node's view of the other members, from gossip or from their peer ports.
pub trait Liveness: Send + Sync + 'static {
    /// The state of a member. Must accept ids that it has never seen.
    fn state(&self, id: NodeId) -> MemberState;

    /// The version that another member runs, or ran when it was last seen. `None` if it was never
    /// seen.
    fn version(&self, id: NodeId) -> Option<Version>;
}

/// Whether a member is alive, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// The member is alive.
    Alive,
    /// The member is dead, or has left permanently.
    Dead,
    /// There is no evidence either way, so no action is taken.
    Unknown,
}

/// A membership change that the autopilot can make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// Finishes a joint configuration whose caller or leader failed after the first step.
    Finish,
    /// Promotes a learner to a voter.
    Promote(NodeId),
    /// Promotes the successor and removes the dead voter in one change.
    Replace { dead: NodeId, successor: NodeId },
    /// Removes a dead learner that has a successor, or has been dead for a long time.
    RemoveLearner(NodeId),
    /// Removes a voter that has been dead for a long time and is not needed for quorum.
    RemoveVoter(NodeId),
}

/// Runs until shutdown and acts only while this node is the leader. If `remove_after` is set,
/// removes members that this leader has seen dead for that long.
pub(crate) async fn run(
    store: Store,
    liveness: Arc<dyn Liveness>,
    remove_after: Option<Duration>,
    mut shutdown: Shutdown,
) {
    let mut dead_members = DeadMembers::default();
    let mut ticker = interval(INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticker.tick() => {}
            () = shutdown.requested() => return,
        }
        let status = store.status();
        let state_of = |id| liveness.state(id);
        dead_members.observe(&status, state_of, Instant::now());
        let long_dead = remove_after.map(|after| dead_members.dead_for(after, Instant::now()));
        let Some(change) = plan(&status, &long_dead.unwrap_or_default(), state_of) else {
            continue;
        };
        match apply(&store, change).await {
            Ok(()) => tracing::info!(?change, "changed the membership"),
            // The next round plans again from the current state.
            Err(error) => {
                tracing::warn!(?change, %error, "failed to change the membership; retrying")
            }
        }
    }
}

async fn apply(store: &Store, change: Change) -> Result<(), MembershipError> {
    match change {
        Change::Finish => store.finish_change().await,
        Change::Promote(id) => store.promote(id).await,
        Change::Replace { dead, successor } => store.replace_voter(dead, successor).await,
        Change::RemoveLearner(id) | Change::RemoveVoter(id) => store.remove(id).await,
    }
}

/// The next change to make, if any.
fn plan(
    status: &RaftStatus,
    long_dead: &BTreeSet<NodeId>,
    state_of: impl Fn(NodeId) -> MemberState,
) -> Option<Change> {
    if status.role != Role::Leader || !status.quorum {
        return None;
    }
    if status.joint {
        return Some(Change::Finish);
    }
    let dead = |id: NodeId| id != status.id && state_of(id) == MemberState::Dead;
    let superseded = status.learners.iter().find(|learner| {
        let successor = |other: &store_raft::Member| {
            other.name == learner.name && other.id != learner.id && !dead(other.id)
        };
        dead(learner.id)
            && status
                .voters
                .iter()
                .chain(status.learners.iter())
                .any(successor)
    });
    if let Some(learner) = superseded {
        return Some(Change::RemoveLearner(learner.id));
    }
    let caught_up = |id| caught_up(status, id) && state_of(id) == MemberState::Alive;
    let mut ready = status
        .learners
        .iter()
        .filter(|learner| caught_up(learner.id));
    let vote = ready.find_map(|learner| {
        match status
            .voters
            .iter()
            .find(|voter| voter.name == learner.name)
        {
            Some(voter) if dead(voter.id) => Some(Change::Replace {
                dead: voter.id,
                successor: learner.id,
            }),
            // A voter of the same name is or may be alive, and names must be unique among voters.
            Some(_) => None,
            None if status.voters.len() < VOTERS_MAX => Some(Change::Promote(learner.id)),
            None => None,
        }
    });
    vote.or_else(|| plan_removal(status, long_dead, dead))
}

/// Plans the removal of a member that has been dead for a long time.
fn plan_removal(
    status: &RaftStatus,
    long_dead: &BTreeSet<NodeId>,
    dead: impl Fn(NodeId) -> bool,
) -> Option<Change> {
    // Gossip can be wrong about a member that still responds to Raft.
    let is_removable =
        |id: NodeId| long_dead.contains(&id) && dead(id) && !is_responsive(status, id);
    if let Some(learner) = status
        .learners
        .iter()
        .find(|learner| is_removable(learner.id))
    {
        return Some(Change::RemoveLearner(learner.id));
    }
    let voter = status.voters.iter().find(|voter| is_removable(voter.id))?;
    (status.voters.len() > VOTERS_MIN && keeps_quorum_without(status, voter.id))
        .then_some(Change::RemoveVoter(voter.id))
}

/// Whether a majority of the voters other than `id` is healthy.
pub(crate) fn keeps_quorum_without(status: &RaftStatus, id: NodeId) -> bool {
    let remaining = || status.voters.iter().filter(|voter| voter.id != id);
    let healthy = remaining().filter(|voter| is_healthy(status, voter.id));
    healthy.count() > remaining().count() / 2
}

/// Whether a change may rely on the voter. The judgement forgives a short silence, but a change
/// that loses the quorum cannot be undone.
pub(crate) fn is_healthy(status: &RaftStatus, id: NodeId) -> bool {
    !status.unhealthy.contains_key(&id) && is_responsive(status, id)
}

/// Whether the member is this leader itself or currently responds to it.
pub(crate) fn is_responsive(status: &RaftStatus, id: NodeId) -> bool {
    id == status.id || status.responsive.contains(&id)
}

/// Whether a learner is ready to vote. It must have been reached at least once: promoting a node
/// that does not respond can cost the quorum, which is needed to undo the promotion.
pub(crate) fn caught_up(status: &RaftStatus, id: NodeId) -> bool {
    let matched = status.matched.iter().find(|(member, _)| *member == id);
    let near = matched.is_some_and(|(_, index)| *index > 0 && *index >= status.due);
    near && status.responsive.contains(&id)
}

#[cfg(test)]
mod tests;
