//! Failures that the simulation has found. Each script must also fail when its bug is planted again.

use std::time::Duration;

use planted::Bug;
use store_api::skeinpb as pb;
use store_api::skeinpb::raft_client::RaftClient;
use store_sim::{Flow, network, until, wait_for};
use tokio::time::sleep;

use crate::harness::{MESH, Mesh, Node, Options, TIMEOUT, id_of};

#[test]
fn a_leader_that_takes_no_calls_and_reaches_one_follower_hands_over() {
    store_sim::test(async { assert!(followers_replace_an_unreachable_leader().await) });
}

#[test]
fn an_unreachable_leader_that_stays_is_detected() {
    store_sim::test(async {
        planted::enable(Bug::UnreachableLeader);
        assert!(!followers_replace_an_unreachable_leader().await);
    });
}

#[test]
fn a_node_survives_a_later_election_that_it_has_forgotten() {
    for rejected in [Rejected::Vote, Rejected::Append] {
        store_sim::test(async { assert!(a_forgetful_node_keeps_running(rejected).await) });
    }
}

#[test]
fn a_node_that_adopts_a_forgotten_vote_is_detected() {
    for rejected in [Rejected::Vote, Rejected::Append] {
        store_sim::test(async {
            planted::enable(Bug::ForgottenElection);
            assert!(!a_forgetful_node_keeps_running(rejected).await);
        });
    }
}

#[test]
fn a_follower_ignores_a_commit_position_that_its_leader_lacks() {
    store_sim::test(async { assert!(ignores_an_inherited_commit().await) });
}

#[test]
fn a_follower_that_trusts_an_inherited_commit_position_is_detected() {
    store_sim::test(async {
        planted::enable(Bug::InheritedCommit);
        assert!(!ignores_an_inherited_commit().await);
    });
}

/// The request whose rejection reminds a node of its forgotten election.
#[derive(Clone, Copy)]
enum Rejected {
    /// Just before it wins an earlier term.
    Vote,
    /// While it leads that term.
    Append,
}

/// The follower that still hears the leader rejects the other's campaigns, but cannot forward a write.
async fn followers_replace_an_unreachable_leader() -> bool {
    let mesh = settled_mesh().await;
    let [leader, cut_off, connected] = leader_first(&mesh).await;
    for follower in [cut_off, connected] {
        follower.set_requests(leader, Flow::Held);
    }
    leader.set_requests(cut_off, Flow::Held);
    let write = async || {
        let first = cut_off.put("k", "v").await;
        first.or(connected.put("k", "v").await).ok()
    };
    wait_for(TIMEOUT, write).await.is_some()
}

/// A revert has made the candidate forget an election that only one peer, the witness, knows of.
async fn a_forgetful_node_keeps_running(rejected: Rejected) -> bool {
    let mesh = settled_mesh().await;
    let [witness, candidate, voter] = leader_first(&mesh).await;
    let term = witness.store.status().term;
    let set_other_campaigns = |flow| {
        for (from, to) in [(witness, voter), (voter, witness)] {
            from.set_requests(to, flow);
            from.set_requests(candidate, flow);
        }
    };
    set_other_campaigns(Flow::Held);
    // The voter decides the pre-vote first. With a slow disk, it is the second to respond to the vote.
    for (peer, millis) in [(voter, 20), (witness, 50)] {
        network().change(candidate.machine.ip(), peer.machine.ip(), |link| {
            link.latency = Duration::from_millis(millis);
        });
    }
    if matches!(rejected, Rejected::Vote) {
        voter.machine.disk().set_latency(Duration::from_millis(150));
    }
    // Only a transfer, which is for the next term, overrides the leader's lease.
    for forgotten in [term + 1, term + 5] {
        vote_for(witness, candidate, forgotten, term).await;
    }
    let has_voted = async || (voter.store.status().term > term).then_some(());
    until("the candidate to campaign", has_voted).await;
    assert_eq!(voter.store.status().term, term + 1);
    sleep(Duration::from_secs(1)).await;

    set_other_campaigns(Flow::Free);
    mesh.put("k", "v").await;
    let is_applied = async || candidate.value("k");
    wait_for(TIMEOUT, is_applied).await.is_some()
}

/// The new leader has heard that the next entry was committed, but has lost it and writes its own there.
async fn ignores_an_inherited_commit() -> bool {
    let mesh = settled_mesh().await;
    let [old, new, follower] = leader_first(&mesh).await;
    for peer in [old, new] {
        peer.set_requests(follower, Flow::Held);
    }
    let status = follower.store.status();
    let id = |leader: &Node, term, index| pb::LogId {
        term,
        node_id: id_of(leader).0,
        index,
    };
    let (term, next) = (status.term + 1, status.last_log + 1);
    let heartbeat = pb::AppendEntriesRequest {
        vote: Some(pb::Vote {
            term,
            node_id: id_of(new).0,
            committed: true,
        }),
        leader_commit: Some(id(old, status.term, next)),
        ..Default::default()
    };
    let append = pb::AppendEntriesRequest {
        vote: heartbeat.vote,
        prev_log_id: Some(id(old, status.term, status.last_log)),
        leader_commit: None,
        entries: vec![pb::Entry {
            log_id: Some(id(new, term, next)),
            payload: Some(pb::entry::Payload::Blank(Default::default())),
        }],
    };
    let mut client = RaftClient::new(follower.channel().await);
    for message in [heartbeat, append] {
        let request = request_to(follower, message);
        // In a debug build, an assertion of openraft stops a follower that trusts the position.
        if client.append_entries(request).await.is_err() {
            return false;
        }
    }
    let appended = async || Some(follower.store.status()).filter(|it| it.last_log == next);
    until("the entry to arrive", appended).await.committed < next
}

fn request_to<T>(target: &Node, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    for (key, value) in [
        ("skein-mesh-id", MESH.to_string()),
        ("skein-target-node-id", id_of(target).to_string()),
    ] {
        request.metadata_mut().insert(key, value.parse().unwrap());
    }
    request
}

/// Sends the request that `candidate` sent before its revert. The log ends in `log_term`.
async fn vote_for(witness: &Node, candidate: &Node, term: u64, log_term: u64) {
    let message = pb::VoteRequest {
        vote: Some(pb::Vote {
            term,
            node_id: id_of(candidate).0,
            committed: false,
        }),
        last_log_id: Some(pb::LogId {
            term: log_term,
            node_id: id_of(witness).0,
            index: witness.store.status().last_log,
        }),
        leadership_transfer: term == log_term + 1,
    };
    let request = request_to(witness, message);
    let reply = RaftClient::new(witness.channel().await).vote(request).await;
    assert!(reply.unwrap().into_inner().vote_granted);
}

async fn settled_mesh() -> Mesh {
    let mesh = Mesh::form(3, Options::default()).await;
    mesh.put("formed", "yes").await;
    mesh.settle().await;
    // Until every member has probed the others.
    until("all peers to be connected", async || {
        let is_connected = |node: &Node| {
            let peers = node.store.peer_stats().into_values();
            peers.filter(|peer| peer.active == Some(true)).count() == 2
        };
        mesh.running().all(is_connected).then_some(())
    })
    .await;
    mesh
}

async fn leader_first(mesh: &Mesh) -> [&Node; 3] {
    let leader = mesh.leader().await;
    [0, 1, 2].map(|offset| mesh.node((leader + offset) % 3))
}
