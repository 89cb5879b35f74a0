//! Decides whether this member makes entries durable and applies them.

use std::time::Duration;

use tokio::time::Instant;

use crate::status::stall::Stall;
use crate::status::{RaftStatus, Role};

/// Remembers how long work has been waiting.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The applied index while it is behind the commit index, and since when.
    waiting: Option<(u64, Instant)>,
    /// Since when this leader has a quorum that its probes do not reach.
    cut_off_since: Option<Instant>,
    /// Since when the probes of a majority do not reach this leader.
    unreachable_since: Option<Instant>,
    /// Since when this leader's clock is wrong.
    skewed_since: Option<Instant>,
}

impl Progress {
    /// Records the number of voters whose probes fail.
    pub(crate) fn probed(&mut self, status: &RaftStatus, unreachable: usize, now: Instant) {
        let is_cut_off =
            status.role == Role::Leader && status.quorum && unreachable * 2 >= status.voters.len();
        self.cut_off_since = is_cut_off.then_some(self.cut_off_since.unwrap_or(now));
    }

    /// Records the number of voters that cannot call this member.
    pub(crate) fn was_probed(&mut self, status: &RaftStatus, failing: usize, now: Instant) {
        let is_unreachable = status.role == Role::Leader && failing * 2 > status.voters.len();
        self.unreachable_since = is_unreachable.then_some(self.unreachable_since.unwrap_or(now));
    }

    pub(crate) fn compared_clocks(&mut self, is_wrong: bool, now: Instant) {
        self.skewed_since = is_wrong.then_some(self.skewed_since.unwrap_or(now));
    }

    /// What has not advanced for `limit`. `writing_since` is the start of the log's current write.
    pub(crate) fn stall(
        &mut self,
        status: &RaftStatus,
        writing_since: Option<Instant>,
        limit: Duration,
        now: Instant,
    ) -> Option<Stall> {
        let same = self.waiting.filter(|(index, _)| *index == status.applied);
        self.waiting =
            (status.applied < status.committed).then_some(same.unwrap_or((status.applied, now)));
        let pending = [
            (Stall::Disk, writing_since),
            (Stall::Apply, self.waiting.map(|(_, since)| since)),
            (Stall::Clock, self.skewed_since),
            (Stall::Network, self.cut_off_since),
            (Stall::Unreachable, self.unreachable_since),
        ];
        pending
            .into_iter()
            .find_map(|(stall, since)| (now - since? >= limit).then_some(stall))
    }
}

#[cfg(test)]
mod tests {
    use model::NodeId;

    use super::*;

    #[test]
    fn only_work_that_does_not_advance_is_a_stall() {
        let (start, mut progress) = (Instant::now(), Progress::default());
        let at = |second| start + Duration::from_secs(second);
        for (second, applied, committed, writing_since, expected) in [
            (0, 1, 1, None, None),
            (60, 1, 9, None, None),
            (64, 2, 9, None, None),
            (68, 2, 10, Some(64), None),
            (69, 2, 11, None, Some(Stall::Apply)),
            (70, 11, 11, Some(65), Some(Stall::Disk)),
            (90, 11, 11, None, None),
        ] {
            let status = RaftStatus {
                applied,
                committed,
                ..RaftStatus::not_open(NodeId(1), None)
            };
            let limit = Duration::from_secs(5);
            let stall = progress.stall(&status, writing_since.map(at), limit, at(second));
            assert_eq!(stall, expected, "at {second}");
        }
    }
}
