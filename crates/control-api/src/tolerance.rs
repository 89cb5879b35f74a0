//! Computes how many more voter failures the store cluster can survive.

use crate::v1::{ConfigState, NodeStatus, Role, StatusResponse};

/// The number of `voters` that may fail, besides those that already have, before the store loses
/// its quorum. `None` if there are no voters.
pub fn failure_tolerance(status: &StatusResponse, voters: &[u64]) -> Option<usize> {
    // A node whose store has stopped has no role.
    let is_up = |node: &&NodeStatus| {
        voters.contains(&node.id) && node.state() != ConfigState::Down && node.role() != Role::None
    };
    let up = status.nodes.iter().filter(is_up).count();
    let spare = up.saturating_sub(voters.len() / 2 + 1);
    (!voters.is_empty()).then_some(if status.has_quorum { spare } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_and_stopped_voters_reduce_the_tolerance_and_learners_do_not_count() {
        let node = |id, role: Role, state: ConfigState| NodeStatus {
            id,
            role: role.into(),
            state: state.into(),
            ..NodeStatus::default()
        };
        let status = StatusResponse {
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
    }
}
