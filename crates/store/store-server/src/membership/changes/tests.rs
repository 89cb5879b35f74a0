//! The validation of membership changes.

use super::*;
use crate::fixture::leading_status;

fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        name: format!("n{id}"),
        peer_addr: format!("10.0.0.{id}:2380"),
        client_addr: format!("10.0.0.{id}:2379"),
    }
}

/// Node 1 is the leader; the members in `silent` do not respond.
fn mesh(voters: &[u64], learners: &[u64], silent: &[u64]) -> RaftStatus {
    let members = |ids: &[u64]| ids.iter().map(|id| member(*id)).collect();
    let others = || {
        let all = voters.iter().chain(learners);
        all.filter(|id| **id != 1 && !silent.contains(*id))
    };
    RaftStatus {
        voters: members(voters),
        learners: members(learners),
        matched: others().map(|id| (NodeId(*id), 1000)).collect(),
        responsive: others().map(|id| NodeId(*id)).collect(),
        ..leading_status()
    }
}

fn message<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    result.unwrap_err().message().to_owned()
}

#[test]
fn removal_requires_a_quorum_of_the_remaining_voters() {
    let not_enough = errors::member_not_enough_started().message().to_owned();
    let healthy = mesh(&[1, 2, 3], &[4], &[]);
    for id in [1, 2, 3, 4] {
        assert!(check_remove(&healthy, NodeId(id)).is_ok(), "{id}");
    }
    assert_eq!(
        message(check_remove(&healthy, NodeId(9))),
        errors::member_not_found().message()
    );
    // The dead voter can be removed. A live one cannot, because the quorum would then need the dead
    // one.
    let one_dead = mesh(&[1, 2, 3], &[4], &[3]);
    assert!(check_remove(&one_dead, NodeId(3)).is_ok());
    assert_eq!(message(check_remove(&one_dead, NodeId(2))), not_enough);
    assert_eq!(message(check_remove(&one_dead, NodeId(1))), not_enough);
    assert!(check_remove(&one_dead, NodeId(4)).is_ok(), "it has no vote");
    // The same holds for a voter that responds, but does not keep up.
    let mut lagging = healthy;
    lagging.unhealthy.insert(NodeId(3), VoterProblem::Lagging);
    assert!(check_remove(&lagging, NodeId(3)).is_ok());
    assert_eq!(message(check_remove(&lagging, NodeId(2))), not_enough);
    // The last voter cannot be removed, even if there are learners.
    let alone = mesh(&[1], &[2], &[]);
    assert_eq!(message(check_remove(&alone, NodeId(1))), not_enough);
}

#[test]
fn promotion_requires_a_learner_that_has_caught_up() {
    let status = mesh(&[1], &[2, 3], &[3]);
    assert!(check_promote(&status, NodeId(2)).is_ok());
    for (id, expected) in [
        (1, errors::member_not_learner()),
        (3, errors::learner_not_ready()),
        (9, errors::member_not_found()),
    ] {
        assert_eq!(
            message(check_promote(&status, NodeId(id))),
            expected.message()
        );
    }
}

#[test]
fn a_peer_address_is_exactly_one_url() {
    let address = |urls: &[&str]| {
        let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
        peer_address(&urls)
    };
    assert_eq!(address(&["http://10.0.0.4:2380"]).unwrap(), "10.0.0.4:2380");
    assert_eq!(address(&["https://[::1]:2380"]).unwrap(), "[::1]:2380");
    assert_eq!(
        address(&["https://N4.example:2380"]).unwrap(),
        "n4.example:2380"
    );
    let bad: [&[&str]; 8] = [
        &[],
        &["http://10.0.0.4:2380", "http://10.0.0.5:2380"],
        &["10.0.0.4:2380"],
        &["http://10.0.0.4"],
        &["http://10.0.0.4:2380/path"],
        &["http://0.0.0.0:2380"],
        &["http://10.0.0.4:0"],
        &["http://"],
    ];
    for urls in bad {
        let error = address(urls).unwrap_err();
        assert_eq!(error.message(), errors::member_bad_urls().message());
    }
}

#[test]
fn only_a_node_without_a_mesh_can_be_added() {
    let reply = |mesh_id: u64, promised: bool| pb::IntroduceReply {
        node: Some(pb::Member {
            node_id: 4,
            name: "n4".to_owned(),
            peer_addr: "10.0.0.4:2380".to_owned(),
            client_addr: "10.0.0.4:2379".to_owned(),
            mesh_id,
        }),
        promised,
        version: None,
    };
    let address = "10.0.0.4:2380";
    assert_eq!(
        joinable(reply(0, false), address, MeshId(9)).unwrap(),
        member(4)
    );
    for (node, address, expected) in [
        (reply(9, false), address, "former member"),
        (reply(8, false), address, "never merge"),
        (reply(0, true), address, "bootstrapping"),
        (
            reply(0, false),
            "10.0.0.5:2380",
            "advertises the address 10.0.0.4:2380",
        ),
    ] {
        let error = joinable(node, address, MeshId(9)).unwrap_err();
        assert!(error.message().contains(expected), "{}", error.message());
    }
}
