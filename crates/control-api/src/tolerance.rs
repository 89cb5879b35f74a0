//! Computes how many more voter failures the store cluster can survive.

use model::reason::warned_voter_problem;

use crate::v1::{ConfigState, NodeStatus, Role, StatusResponse, VoterState};

/// The subject of the warning of a server whose log was deleted or moved while it ran.
pub const LOST_LOG_WARNING: &str = "lost log";

/// The subject of the warning that a removed server has about itself. 0.6 does not report it.
pub const REMOVED_WARNING: &str = "removed";

/// Whether the responding server has no quorum because it has been removed.
pub fn is_from_removed_server(status: &StatusResponse) -> bool {
    let own = status
        .nodes
        .iter()
        .filter(|it| it.name == status.answered_by);
    own.flat_map(|it| &it.warnings)
        .any(|it| it.about == REMOVED_WARNING)
}

/// Whether the node's store has stopped because its log is gone. Its state may exist only in its
/// memory.
pub fn has_lost_log(node: &NodeStatus) -> bool {
    node.warnings.iter().any(|it| it.about == LOST_LOG_WARNING)
}

/// Why a voter does not count towards the failure tolerance although it is not down.
pub fn voter_problem(node: &NodeStatus) -> Option<&str> {
    if node.voter_state() != VoterState::Unspecified {
        return Some(node.voter_problem.as_str()).filter(|it| !it.is_empty());
    }
    warned_voter_problem(node.warnings.iter().map(|it| (&*it.about, &*it.fault)))
}

/// Whether a voter counts towards the failure tolerance.
pub fn is_working_voter(node: &NodeStatus) -> bool {
    match node.voter_state() {
        // The status is from 0.6, or from before the node's promotion.
        VoterState::Unspecified => {
            node.state() != ConfigState::Down
                && node.role() != Role::None
                && voter_problem(node).is_none()
        }
        state => state == VoterState::Working,
    }
}

/// The number of `voters` that may fail, besides those that already have, before the store loses
/// its quorum. `None` if there are no voters.
pub fn failure_tolerance(status: &StatusResponse, voters: &[u64]) -> Option<usize> {
    let works = |node: &&NodeStatus| voters.contains(&node.id) && is_working_voter(node);
    let up = status.nodes.iter().filter(works).count();
    let spare = up.saturating_sub(voters.len() / 2 + 1);
    (!voters.is_empty()).then_some(if status.has_quorum { spare } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::VOTER_WARNING;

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
        status.nodes[1].warnings.clear();
        for (state, expected) in [(VoterState::Working, 1), (VoterState::DiskFull, 0)] {
            status.nodes[1].set_voter_state(state);
            assert_eq!(failure_tolerance(&status, &[1, 2, 3]), Some(expected));
        }
    }
}
