//! Which nodes run an older config on purpose, so that the status does not call them STALE.

use std::time::{Duration, Instant};

use model::{ConfigRevision, NodeName};
use store_mvcc::Image;

use crate::staging::record::{self, Current};

/// The nodes that wait for a roll-out, as far as this node knows.
#[derive(Debug, Default)]
pub struct WaitingNodes {
    /// The revision that they run; `None` if no node waits.
    revision: Option<ConfigRevision>,
    /// An agent has no record, and takes every node at `revision` for a waiting one.
    rollout: Option<Current>,
    /// When nodes last stopped waiting.
    release: Option<Release>,
}

#[derive(Debug)]
struct Release {
    /// The revision that they ran.
    revision: ConfigRevision,
    time: Instant,
}

impl WaitingNodes {
    /// Moves to a server's newest image.
    pub fn follow_store(&mut self, image: &Image, now: Instant) {
        let before = self.rollout.clone();
        record::refresh(&mut self.rollout, image);
        if !record::has_same_nodes(before.as_ref(), self.rollout.as_ref()) {
            let staged = self.rollout.as_ref().filter(|it| it.is_staged());
            self.replace(staged.map(Current::previous_revision), now);
        }
    }

    /// Moves to the staged version that an agent's feed names.
    pub fn follow_feed(&mut self, staged: Option<ConfigRevision>, now: Instant) {
        let revision = staged.map(|version| ConfigRevision(version.0.saturating_sub(1)));
        if revision != self.revision {
            self.replace(revision, now);
        }
    }

    /// Whether `node`, which runs `revision`, is waiting.
    pub fn contains(&self, node: &NodeName, revision: ConfigRevision) -> bool {
        self.revision == Some(revision)
            && self.rollout.as_ref().is_none_or(|it| it.is_waiting(node))
    }

    /// Whether nodes at `revision` were waiting less than `grace` ago. They need time to move on,
    /// however old the version is.
    pub fn were_released(&self, revision: ConfigRevision, grace: Duration, now: Instant) -> bool {
        self.release.as_ref().is_some_and(|release| {
            release.revision == revision && now.saturating_duration_since(release.time) <= grace
        })
    }

    fn replace(&mut self, revision: Option<ConfigRevision>, time: Instant) {
        if let Some(revision) = std::mem::replace(&mut self.revision, revision) {
            self.release = Some(Release { revision, time });
        }
    }
}

#[cfg(test)]
mod tests {
    use node_base::state::records::Change;
    use rollout::{Command, Rollout};
    use store_mvcc::{Machine, Proposal};

    use super::*;
    use crate::staging::testing::{in_first_stage, name, preparing};

    const GRACE: Duration = Duration::from_secs(2);
    const PREVIOUS: ConfigRevision = ConfigRevision(6);

    fn store(machine: &mut Machine, rollout: &Rollout) -> Image {
        let change = record::store(Change::new(), &machine.image(), rollout);
        machine
            .apply(&Proposal::internal(change.into_command()))
            .result
            .unwrap();
        machine.image()
    }

    #[test]
    fn a_node_waits_until_its_stage_and_then_gets_time_to_apply_the_version() {
        let (mut machine, mut waiting) = (Machine::new(), WaitingNodes::default());
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        waiting.follow_store(&store(&mut machine, &preparing(7)), at(0));
        assert!(waiting.contains(&name("n1"), PREVIOUS));
        assert!(!waiting.contains(&name("n1"), ConfigRevision(5)));

        let first = in_first_stage(preparing(7));
        waiting.follow_store(&store(&mut machine, &first), at(10));
        assert!(!waiting.contains(&name("n1"), PREVIOUS));
        assert!(waiting.contains(&name("n2"), PREVIOUS));
        assert!(waiting.were_released(PREVIOUS, GRACE, at(11)));
        // An update of the record that adds no node is no new release.
        let paused = first.command(Command::Pause, "ann", 0).unwrap();
        waiting.follow_store(&store(&mut machine, &paused), at(20));
        assert!(!waiting.were_released(PREVIOUS, GRACE, at(20)));

        let completed = paused.command(Command::PromoteAll, "ann", 0).unwrap();
        waiting.follow_store(&store(&mut machine, &completed), at(30));
        assert!(!waiting.contains(&name("n2"), PREVIOUS));
        assert!(waiting.were_released(PREVIOUS, GRACE, at(31)));
        assert!(!waiting.were_released(PREVIOUS, GRACE, at(33)));
    }
}
