//! The autopilot's decisions.

use proptest::collection::btree_set;
use proptest::prelude::*;
use store_raft::Member;

use super::*;
use crate::fixture::leading_status;

fn member(id: u64, name: &str) -> Member {
    let addr = |port: u64| format!("127.0.0.1:{}", port + id);
    Member {
        id: NodeId(id),
        name: name.to_owned(),
        peer_addr: addr(2380),
        client_addr: addr(2379),
    }
}

/// The leader is node 1, and every member has the log up to index 1000.
fn mesh(voters: &[(u64, &str)], learners: &[(u64, &str)]) -> RaftStatus {
    let members = |list: &[(u64, &str)]| list.iter().map(|(id, name)| member(*id, name)).collect();
    RaftStatus {
        voters: members(voters),
        learners: members(learners),
        matched: voters
            .iter()
            .chain(learners)
            .map(|(id, _)| (NodeId(*id), 1000))
            .collect(),
        responsive: voters
            .iter()
            .chain(learners)
            .map(|(id, _)| NodeId(*id))
            .collect(),
        ..leading_status()
    }
}

/// The plan when no member has been dead for a long time.
fn decide(status: &RaftStatus, state_of: impl Fn(NodeId) -> MemberState) -> Option<Change> {
    plan(status, &BTreeSet::new(), state_of)
}

const THREE: &[(u64, &str)] = &[(1, "a"), (2, "b"), (3, "c")];

fn dead(ids: &'static [u64]) -> impl Fn(NodeId) -> MemberState {
    |id| {
        if ids.contains(&id.0) {
            MemberState::Dead
        } else {
            MemberState::Alive
        }
    }
}

#[test]
fn promotes_a_learner_once_it_has_caught_up() {
    let mut status = mesh(THREE, &[(4, "d")]);
    assert_eq!(decide(&status, dead(&[])), Some(Change::Promote(NodeId(4))));
    status.matched.retain(|(id, _)| id.0 != 4);
    status.matched.push((NodeId(4), status.due - 1));
    assert_eq!(decide(&status, dead(&[])), None, "it lags");
    status.matched.retain(|(id, _)| id.0 != 4);
    assert_eq!(
        decide(&status, dead(&[])),
        None,
        "its log position is unknown"
    );
}

#[test]
fn does_not_promote_a_learner_that_was_never_reached() {
    // The log is so new that no entry is due yet.
    let short = RaftStatus {
        last_log: 5,
        due: 0,
        matched: vec![(NodeId(2), 5)],
        ..mesh(&[(1, "a")], &[(2, "b")])
    };
    let promoted = Some(Change::Promote(NodeId(2)));
    assert_eq!(decide(&short, dead(&[])), promoted);
    assert_eq!(
        decide(&short, |_| MemberState::Unknown),
        None,
        "gossip has not seen it alive"
    );
    let matching = |matched| RaftStatus {
        matched,
        ..short.clone()
    };
    assert_eq!(decide(&matching(vec![(NodeId(2), 0)]), dead(&[])), None);
    assert_eq!(decide(&matching(vec![]), dead(&[])), None);
    let silent = RaftStatus {
        responsive: vec![],
        ..short
    };
    assert_eq!(decide(&silent, dead(&[])), None, "it no longer responds");
}

#[test]
fn an_interrupted_change_is_finished_before_another_begins() {
    let joint = RaftStatus {
        joint: true,
        ..mesh(THREE, &[(4, "d")])
    };
    assert_eq!(decide(&joint, dead(&[])), Some(Change::Finish));
    let stays = RaftStatus {
        joint: true,
        ..mesh(THREE, &[])
    };
    assert_eq!(decide(&stays, dead(&[3])), Some(Change::Finish));
}

#[test]
fn does_nothing_unless_leader_with_quorum() {
    let status = mesh(THREE, &[(4, "d")]);
    let follower = RaftStatus {
        role: Role::Follower,
        ..status.clone()
    };
    assert_eq!(decide(&follower, dead(&[])), None);
    let alone = RaftStatus {
        quorum: false,
        ..status
    };
    assert_eq!(decide(&alone, dead(&[])), None);
}

#[test]
fn a_successor_replaces_only_a_dead_voter_of_the_same_name() {
    let status = mesh(THREE, &[(4, "c")]);
    let change = Change::Replace {
        dead: NodeId(3),
        successor: NodeId(4),
    };
    assert_eq!(decide(&status, dead(&[3])), Some(change));
    assert_eq!(
        decide(&status, dead(&[])),
        None,
        "the voter of that name is alive"
    );
    assert_eq!(
        decide(&status, dead(&[2])),
        None,
        "a different voter is dead"
    );
    assert_eq!(
        decide(&status, |_| MemberState::Unknown),
        None,
        "the voter's state is unknown"
    );
}

#[test]
fn never_promotes_a_dead_learner_or_replaces_the_leader() {
    assert_eq!(decide(&mesh(THREE, &[(4, "d")]), dead(&[4])), None);
    assert_eq!(
        decide(&mesh(THREE, &[(4, "a")]), dead(&[1])),
        None,
        "gossip is wrong about the leader"
    );
}

#[test]
fn removes_a_dead_learner_once_it_has_a_successor() {
    let status = mesh(THREE, &[(4, "d"), (5, "d")]);
    assert_eq!(
        decide(&status, dead(&[4])),
        Some(Change::RemoveLearner(NodeId(4)))
    );
    let alone = mesh(THREE, &[(4, "d")]);
    assert_eq!(decide(&alone, dead(&[4])), None, "it may come back");
}

#[test]
fn stops_promoting_at_the_voter_limit_but_still_replaces() {
    let full: Vec<(u64, &str)> = [1, 2, 3, 4, 5, 6, 7]
        .into_iter()
        .zip(["a", "b", "c", "d", "e", "f", "g"])
        .collect();
    assert_eq!(full.len(), VOTERS_MAX);
    assert_eq!(decide(&mesh(&full, &[(8, "h")]), dead(&[])), None);
    let change = Change::Replace {
        dead: NodeId(7),
        successor: NodeId(9),
    };
    assert_eq!(
        decide(&mesh(&full, &[(8, "h"), (9, "g")]), dead(&[7])),
        Some(change)
    );
}

const FIVE: &[(u64, &str)] = &[(1, "a"), (2, "b"), (3, "c"), (4, "d"), (5, "e")];

/// The members in `gone` have long been dead in gossip and unresponsive in Raft.
fn plan_with_long_dead(
    voters: &[(u64, &str)],
    learners: &[(u64, &str)],
    gone: &'static [u64],
) -> Option<Change> {
    let mut status = mesh(voters, learners);
    status.responsive.retain(|id| !gone.contains(&id.0));
    let long_dead = gone.iter().map(|id| NodeId(*id)).collect();
    plan(&status, &long_dead, dead(gone))
}

#[test]
fn removes_long_dead_members_while_three_voters_and_a_quorum_remain() {
    assert_eq!(
        plan_with_long_dead(FIVE, &[], &[5]),
        Some(Change::RemoveVoter(NodeId(5)))
    );
    assert_eq!(
        plan_with_long_dead(FIVE, &[], &[4, 5]),
        Some(Change::RemoveVoter(NodeId(4)))
    );
    assert_eq!(
        plan_with_long_dead(THREE, &[], &[3]),
        None,
        "two voters are too few"
    );
    let learner = plan_with_long_dead(THREE, &[(4, "d")], &[4]);
    assert_eq!(learner, Some(Change::RemoveLearner(NodeId(4))));
    // Only two of the remaining four are alive, and the quorum is three.
    assert_eq!(plan_with_long_dead(FIVE, &[], &[3, 4, 5]), None);
}

#[test]
fn never_removes_a_member_that_responds_or_may_be_alive() {
    let status = mesh(FIVE, &[]);
    let long_dead = BTreeSet::from([NodeId(5)]);
    assert_eq!(
        plan(&status, &long_dead, dead(&[5])),
        None,
        "it responds to Raft"
    );
    let mut silent = status;
    silent.responsive.retain(|id| id.0 != 5);
    assert_eq!(plan(&silent, &long_dead, dead(&[])), None, "gossip sees it");
    let unknown = |_| MemberState::Unknown;
    assert_eq!(
        plan(&silent, &long_dead, unknown),
        None,
        "its state is unknown"
    );
    let removed = Some(Change::RemoveVoter(NodeId(5)));
    assert_eq!(plan(&silent, &long_dead, dead(&[5])), removed);
    assert_eq!(decide(&silent, dead(&[5])), None, "it died just now");
    silent.unhealthy = [3, 4]
        .map(|id| (NodeId(id), store_raft::VoterProblem::Lagging))
        .into();
    assert_eq!(
        plan(&silent, &long_dead, dead(&[5])),
        None,
        "too few are healthy"
    );
}

#[test]
fn dead_time_counts_from_this_leaders_first_observation() {
    let (start, hour) = (Instant::now(), Duration::from_secs(3600));
    let mut status = mesh(FIVE, &[]);
    status.responsive.retain(|id| id.0 != 5);
    let mut dead_members = DeadMembers::default();
    let long_dead = |deaths: &DeadMembers, now| deaths.dead_for(hour, now).len();
    dead_members.observe(&status, dead(&[5]), start);
    dead_members.observe(&status, dead(&[5]), start + hour / 2);
    assert_eq!(long_dead(&dead_members, start + hour / 2), 0);
    assert_eq!(long_dead(&dead_members, start + hour), 1);
    // A single unknown state resets the timer.
    dead_members.observe(&status, |_| MemberState::Unknown, start + hour);
    dead_members.observe(&status, dead(&[5]), start + hour);
    assert_eq!(long_dead(&dead_members, start + hour), 0);
    assert_eq!(long_dead(&dead_members, start + hour * 2), 1);
    // So does a new term, or the loss of quorum.
    let elected = RaftStatus {
        term: status.term + 1,
        ..status.clone()
    };
    dead_members.observe(&elected, dead(&[5]), start + hour * 2);
    assert_eq!(long_dead(&dead_members, start + hour * 2), 0);
    let cut_off = RaftStatus {
        quorum: false,
        ..elected.clone()
    };
    dead_members.observe(&elected, dead(&[5]), start + hour * 3);
    dead_members.observe(&cut_off, dead(&[5]), start + hour * 3);
    assert_eq!(long_dead(&dead_members, start + hour * 4), 0);
}

/// The voters after the change.
fn voters_after(status: &RaftStatus, change: Change) -> BTreeSet<NodeId> {
    let mut voters: BTreeSet<NodeId> = status.voters.iter().map(|voter| voter.id).collect();
    match change {
        Change::Finish => {}
        Change::Promote(id) => drop(voters.insert(id)),
        Change::Replace { dead, successor } => {
            voters.remove(&dead);
            voters.insert(successor);
        }
        Change::RemoveLearner(id) | Change::RemoveVoter(id) => drop(voters.remove(&id)),
    }
    voters
}

fn refs(members: &[(u64, String)]) -> Vec<(u64, &str)> {
    members.iter().map(|(id, name)| (*id, &**name)).collect()
}

fn ids(max: u64) -> impl Strategy<Value = BTreeSet<NodeId>> {
    btree_set((1..=max).prop_map(NodeId), 0..9)
}

proptest! {
    /// For any membership and gossip state: a change keeps a working quorum if there was one, and
    /// removes only members that are known to be dead.
    #[test]
    fn no_plan_loses_the_quorum_or_removes_a_live_member(
        voters in ids(9), learners in ids(12), responding in ids(12), dead in ids(12),
        unknown in ids(12), long_dead in ids(12), names in 1..13_u64,
    ) {
        let named = |id: &NodeId| (id.0, format!("n{}", id.0 % names));
        let leader = NodeId(1);
        let voters: Vec<_> = voters.iter().chain([&leader]).map(named).collect();
        let voters: std::collections::BTreeMap<_, _> = voters.into_iter().collect();
        let learners: Vec<_> = learners.iter().map(named).collect();
        let borrowed = |(id, name): &(u64, String)| (*id, name.clone());
        let learners: Vec<_> = learners
            .iter()
            .map(borrowed)
            .filter(|(id, _)| !voters.contains_key(id))
            .collect();
        let voters: Vec<_> = voters.into_iter().collect();
        let mut status = mesh(&refs(&voters), &refs(&learners));
        status.responsive.retain(|id| responding.contains(id));
        let state_of = |id: NodeId| match (dead.contains(&id), unknown.contains(&id)) {
            (_, true) => MemberState::Unknown,
            (true, false) => MemberState::Dead,
            (false, false) => MemberState::Alive,
        };
        let has_quorum = |voters: &BTreeSet<NodeId>| {
            let living = voters.iter().filter(|id| is_responsive(&status, **id));
            living.count() > voters.len() / 2
        };
        let before = status.voters.iter().map(|voter| voter.id).collect();
        if let Some(change) = plan(&status, &long_dead, state_of) {
            let after = voters_after(&status, change);
            prop_assert!(!has_quorum(&before) || has_quorum(&after), "{change:?} in {status:?}");
            prop_assert!(after.contains(&leader), "{change:?}");
            if let Change::RemoveVoter(id) | Change::RemoveLearner(id) | Change::Replace { dead: id, .. } = change {
                prop_assert_eq!(state_of(id), MemberState::Dead);
            }
            if let Change::RemoveVoter(id) = change {
                prop_assert!(long_dead.contains(&id) && !is_responsive(&status, id));
                prop_assert!(after.len() >= VOTERS_MIN);
            }
        }
    }
}
