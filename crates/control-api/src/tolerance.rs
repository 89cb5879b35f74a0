//! Computes how many more voter failures the store cluster can survive.

use crate::v1::{ConfigState, NodeStatus, Role, StatusResponse};

/// The subject of the warning that a status attaches to an unhealthy voter.
pub const VOTER_WARNING: &str = "unhealthy voter";

/// The subject of the warning of a server whose log was deleted or moved while it ran.
pub const LOST_LOG_WARNING: &str = "lost log";

/// Whether the node's store has stopped for that reason. Its state may exist only in its memory.
pub fn has_lost_log(node: &NodeStatus) -> bool {
    node.warnings.iter().any(|it| it.about == LOST_LOG_WARNING)
}

/// Why a voter does not count towards the failure tolerance although it is not down.
pub fn voter_problem(node: &NodeStatus) -> Option<&str> {
    let warning = node.warnings.iter().find(|it| it.about == VOTER_WARNING);
    warning.map(|it| it.fault.as_str())
}

/// The number of `voters` that may fail, besides those that already have, before the store loses
/// its quorum. A voter with a [`voter_problem`] counts as failed. `None` if there are no voters.
pub fn failure_tolerance(status: &StatusResponse, voters: &[u64]) -> Option<usize> {
    // A node whose store has stopped has no role.
    let is_up = |node: &&NodeStatus| {
        voters.contains(&node.id)
            && node.state() != ConfigState::Down
            && node.role() != Role::None
            && voter_problem(node).is_none()
    };
    let up = status.nodes.iter().filter(is_up).count();
    let spare = up.saturating_sub(voters.len() / 2 + 1);
    (!voters.is_empty()).then_some(if status.has_quorum { spare } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_stopped_and_unhealthy_voters_reduce_the_tolerance_and_learners_do_not_count() {
        let node = |id, role: Role, state: ConfigState| NodeStatus {
            id,
            role: role.into(),
            state: state.into(),
            ..NodeStatus::default()
        };
        let mut status = StatusResponse {
            has_quorum: true,
            nodes: vec![
                node(1, Role::Leader, ConfigState::Synced),
                node(2, Role::Follower, ConfigState::Refused),
                node(3, Role::Follower, ConfigState::Stale),
                node(4, Role::Follower, ConfigState::Down),
                node(5, Role::None, ConfigState::Stale),
                node(6, Role::Learner, ConfigState::Synced),
            ],
            ..StatusResponse::default()
        };
        assert_eq!(failure_tolerance(&status, &[1, 2, 3]), Some(1));
        assert_eq!(failure_tolerance(&status, &[1, 2, 3, 4, 5]), Some(0));
        assert_eq!(failure_tolerance(&status, &[1]), Some(0));
        assert_eq!(failure_tolerance(&status, &[]), None);
        for (about, expected) in [("name db:5432", 1), (VOTER_WARNING, 0)] {
            let (about, fault) = (about.to_owned(), String::new());
            status.nodes[1].warnings = vec![crate::v1::Warning { about, fault }];
            assert_eq!(failure_tolerance(&status, &[1, 2, 3]), Some(expected));
        }
    }
}
