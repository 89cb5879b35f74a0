//! The revisions of a roll-out that independent changes have overtaken.
//!
//! Such a change, version M, reaches all nodes at once. Nodes outside the stages run it without the
//! staged change and report revision M - 1, as if the two had been committed in the other order. So
//! each node's revision still rises with every config that it gets, but the revision that shows the
//! staged change depends on when the node's stage started.

use model::NodeName;

use crate::record::Rollout;
use crate::stage::StageState;

impl Rollout {
    /// Records that `version` was committed beside the change.
    pub fn overtake(&mut self, version: u64) {
        let stages = self.stages.iter();
        let started = stages.filter(|it| it.state != StageState::Pending).count();
        self.overtaken_by.insert(started, version);
    }

    /// The lowest revision that no waiting node reports.
    pub fn staged_revision(&self) -> u64 {
        self.revision_of_stage(usize::MAX)
    }

    /// The lowest revision that includes the change on `node`.
    pub fn first_revision(&self, node: &NodeName) -> u64 {
        let mut stages = self.stages.iter();
        let stage = stages.position(|it| it.is_all || it.nodes.contains(node));
        self.revision_of_stage(stage.unwrap_or(usize::MAX))
    }

    fn revision_of_stage(&self, stage: usize) -> u64 {
        let newest = self.overtaken_by.range(..=stage).next_back();
        newest.map_or(self.change.version, |(_, version)| *version)
    }
}
