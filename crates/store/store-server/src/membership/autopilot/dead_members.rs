//! Tracks how long this leader has seen each member dead.
//!
//! A new leader starts from zero, because it cannot know what happened before. So does a leader
//! that lost its quorum, because it may be the one that is partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::NodeId;
use store_raft::{RaftStatus, Role};
use tokio::time::Instant;

use super::{MemberState, is_responsive};

/// The members that are currently dead, and when each was first seen dead.
#[derive(Debug, Default)]
pub(super) struct DeadMembers {
    /// The term of these observations.
    term: u64,
    since: BTreeMap<NodeId, Instant>,
}

impl DeadMembers {
    /// Records which members are dead at `now`. Any other state resets a member's timer.
    pub(super) fn observe(
        &mut self,
        status: &RaftStatus,
        state_of: impl Fn(NodeId) -> MemberState,
        now: Instant,
    ) {
        if status.role != Role::Leader || !status.quorum || status.term != self.term {
            self.term = status.term;
            self.since.clear();
        }
        if status.role != Role::Leader || !status.quorum {
            return;
        }
        let dead = status
            .members()
            .map(|member| member.id)
            .filter(|id| !is_responsive(status, *id) && state_of(*id) == MemberState::Dead);
        let since = dead.map(|id| (id, self.since.get(&id).copied().unwrap_or(now)));
        self.since = since.collect();
    }

    /// The members that have been dead for at least `duration`.
    pub(super) fn dead_for(&self, duration: Duration, now: Instant) -> BTreeSet<NodeId> {
        let long_dead = |since: &Instant| now.saturating_duration_since(*since) >= duration;
        let dead = self.since.iter().filter(|(_, since)| long_dead(since));
        dead.map(|(id, _)| *id).collect()
    }
}
