//! Membership changes through etcd's Cluster service, on any node.

use std::time::Duration;

use model::NodeId;
use store_api::errors;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::*;
use store_raft::Role;
use store_server::{Limits, MemberState};
use store_sim::until;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::harness::{Mesh, get, put};

fn cluster(mesh: &Mesh, index: usize) -> ClusterClient<Channel> {
    ClusterClient::new(mesh.node(index).channel())
}

fn add(url: String) -> MemberAddRequest {
    MemberAddRequest {
        peer_ur_ls: vec![url],
        is_learner: true,
    }
}

fn remove(id: NodeId) -> MemberRemoveRequest {
    MemberRemoveRequest { id: id.0 }
}

#[track_caller]
fn assert_same(error: &Status, expected: &Status) {
    assert_eq!(
        (error.code(), error.message()),
        (expected.code(), expected.message())
    );
}

/// Waits until exactly the nodes at these indexes are voters.
async fn voters(mesh: &Mesh, indexes: &[usize]) {
    let mut expected: Vec<_> = indexes.iter().map(|at| mesh.node(*at).store.id()).collect();
    expected.sort_unstable();
    until("these voters", async || {
        let status = mesh.node(mesh.leader().await).store.status();
        let voters: Vec<_> = status.voters.iter().map(|voter| voter.id).collect();
        (voters == expected && status.learners.is_empty()).then_some(())
    })
    .await;
}

#[test]
fn a_running_node_is_added_by_its_address_and_becomes_a_voter() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        mesh.node(0).kv().put(put("a", "1")).await.unwrap();
        let index = mesh.add("newcomer").await;
        let url = format!("http://{}", mesh.node(index).peer);
        let follower = mesh.follower().await;
        let added = cluster(&mesh, follower).member_add(add(url.clone())).await;
        let added = added.unwrap().into_inner();
        let member = added.member.unwrap();
        assert_eq!(member.id, mesh.node(index).store.id().0);
        assert_eq!((&*member.name, member.is_learner), ("newcomer", true));
        assert_eq!(
            (added.members.len(), member.peer_ur_ls),
            (4, vec![url.clone()])
        );
        voters(&mesh, &[0, 1, 2, index]).await;
        let read = mesh.node(index).kv().range(get("a")).await.unwrap();
        assert_eq!(read.into_inner().count, 1);

        let again = cluster(&mesh, follower).member_add(add(url)).await;
        assert_same(&again.unwrap_err(), &errors::peer_url_exists());
    });
}

#[test]
fn member_add_rejects_unreachable_nodes_former_members_and_bad_urls() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let other = Mesh::form(1).await;
        let mut cluster = cluster(&mesh, 0);
        let unreachable = cluster.member_add(add("http://127.0.0.1:1".to_owned()));
        let anonymous = unreachable.await.unwrap_err();
        assert_eq!(anonymous.code(), Code::FailedPrecondition);
        assert!(
            anonymous.message().contains("skein node --join"),
            "{anonymous}"
        );
        // A client port does not serve `Forward`.
        let wrong = format!("http://{}", mesh.node(0).client);
        let wrong = cluster.member_add(add(wrong)).await.unwrap_err();
        assert_eq!(wrong.code(), Code::FailedPrecondition);
        // This node has the same mesh id on its disk but is not a member, so it counts as removed.
        let removed = format!("http://{}", other.node(0).peer);
        let removed = cluster.member_add(add(removed)).await.unwrap_err();
        assert!(removed.message().contains("never reused"), "{removed}");
        for bad in ["127.0.0.1:2380", "ftp://127.0.0.1:2380", ""] {
            let refused = cluster.member_add(add(bad.to_owned())).await.unwrap_err();
            assert_same(&refused, &errors::member_bad_urls());
        }
        let none = cluster.member_add(MemberAddRequest::default()).await;
        assert_same(&none.unwrap_err(), &errors::member_bad_urls());
        assert_eq!(mesh.node(0).store.status().members().count(), 1);
    });
}

#[test]
fn a_member_is_removed_unless_that_loses_the_quorum() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        let (contacted, gone) = ((leader + 1) % 3, (leader + 2) % 3);
        let unknown = cluster(&mesh, contacted)
            .member_remove(remove(NodeId(1)))
            .await;
        assert_same(&unknown.unwrap_err(), &errors::member_not_found());

        let lost = mesh.node(gone).store.id();
        mesh.kill(gone);
        until("the leader to notice", async || {
            let status = mesh.node(leader).store.status();
            (!status.responsive.contains(&lost)).then_some(())
        })
        .await;
        let living = remove(mesh.node(contacted).store.id());
        let refused = cluster(&mesh, contacted).member_remove(living).await;
        assert_same(&refused.unwrap_err(), &errors::member_not_enough_started());
        let removed = cluster(&mesh, contacted).member_remove(remove(lost)).await;
        assert_eq!(removed.unwrap().into_inner().members.len(), 2);
        mesh.node(contacted).kv().put(put("a", "1")).await.unwrap();
    });
}

#[test]
fn concurrent_removals_are_validated_one_at_a_time() {
    store_sim::test(async {
        let mut mesh = Mesh::form(4).await;
        let leader = mesh.leader().await;
        let [one, two, gone] = [1, 2, 3].map(|step| (leader + step) % 4);
        let lost = mesh.node(gone).store.id();
        mesh.kill(gone);
        until("the leader to notice", async || {
            let status = mesh.node(leader).store.status();
            (!status.responsive.contains(&lost)).then_some(())
        })
        .await;
        // Either removal alone leaves two of three voters alive.
        let [one, two] = [one, two].map(|at| remove(mesh.node(at).store.id()));
        let (mut first, mut second) = (cluster(&mesh, leader), cluster(&mesh, leader));
        let (first, second) = tokio::join!(first.member_remove(one), second.member_remove(two));
        assert_eq!(usize::from(first.is_ok()) + usize::from(second.is_ok()), 1);
        mesh.node(leader).kv().put(put("a", "1")).await.unwrap();
    });
}

#[test]
fn a_leader_transfers_leadership_before_it_is_removed() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        let gone = mesh.node(leader).store.id();
        let removed = cluster(&mesh, leader).member_remove(remove(gone)).await;
        assert_eq!(removed.unwrap().into_inner().members.len(), 2);
        assert_ne!(mesh.node(leader).store.status().role, Role::Leader);
        let successor = mesh.leader().await;
        assert_ne!(successor, leader);
        mesh.node(successor).kv().put(put("a", "1")).await.unwrap();
        // The last member cannot be removed.
        let alone = Mesh::form(1).await;
        let last = remove(alone.node(0).store.id());
        let refused = cluster(&alone, 0).member_remove(last).await.unwrap_err();
        assert_same(&refused, &errors::member_not_enough_started());
    });
}

#[test]
fn member_update_and_promote_behave_like_etcd() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let contacted = mesh.follower().await;
        let mut cluster = cluster(&mesh, contacted);
        let update = |id: u64, url: String| MemberUpdateRequest {
            id,
            peer_ur_ls: vec![url],
        };
        let (id, url) = (
            mesh.node(contacted).store.id().0,
            "http://127.0.0.1:9".to_owned(),
        );
        let unknown = cluster.member_update(update(1, url.clone())).await;
        assert_same(&unknown.unwrap_err(), &errors::member_not_found());
        let taken = format!("http://{}", mesh.node((contacted + 1) % 3).peer);
        let taken = cluster.member_update(update(id, taken)).await;
        assert_same(&taken.unwrap_err(), &errors::peer_url_exists());
        let bad = cluster
            .member_update(update(id, "nowhere".to_owned()))
            .await;
        assert_same(&bad.unwrap_err(), &errors::member_bad_urls());
        let updated = cluster.member_update(update(id, url.clone())).await;
        let members = updated.unwrap().into_inner().members;
        let member = members.iter().find(|member| member.id == id).unwrap();
        assert_eq!(member.peer_ur_ls, [url]);
        assert!(!member.is_learner);

        let promote = |id: u64| MemberPromoteRequest { id };
        let unknown = cluster.member_promote(promote(1)).await.unwrap_err();
        assert_same(&unknown, &errors::member_not_found());
        let voter = cluster.member_promote(promote(id)).await.unwrap_err();
        assert_same(&voter, &errors::member_not_learner());
        // An unreachable learner never catches up.
        let index = mesh.add("silent").await;
        let silent = mesh.node(index).member();
        mesh.kill(index);
        let leader = mesh.node(mesh.leader().await);
        leader.store.add_learner(silent.clone()).await.unwrap();
        let lags = cluster.member_promote(promote(silent.id.0)).await;
        assert_same(&lags.unwrap_err(), &errors::learner_not_ready());
    });
}

#[test]
fn the_autopilot_removes_only_long_dead_members() {
    store_sim::test(async {
        let limits = Limits {
            remove_dead_after: Some(Duration::from_secs(1)),
            ..Limits::default()
        };
        let mut mesh = Mesh::form_with(4, limits).await;
        let lost = mesh.follower().await;
        let id = mesh.node(lost).store.id();
        // Gossip is wrong about a member that responds to Raft.
        let misjudged = mesh.node((lost + 1) % 4).store.id();
        mesh.gossip.set_state(misjudged, MemberState::Dead);
        mesh.kill(lost);
        mesh.gossip.set_state(id, MemberState::Dead);
        let left: Vec<usize> = (0..4).filter(|at| *at != lost).collect();
        voters(&mesh, &left).await;
    });
}

/// Gossip does not report the predecessor dead here, so the autopilot does nothing.
#[test]
fn a_manually_promoted_successor_replaces_its_predecessor() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let name = mesh.node(lost).member().name;
        let index = mesh.add(&name).await;
        let successor = mesh.node(index).member();
        let request = MemberPromoteRequest { id: successor.id.0 };
        mesh.node(leader)
            .store
            .add_learner(successor)
            .await
            .unwrap();
        until("a rejection because of the duplicate name", async || {
            let refused = cluster(&mesh, leader)
                .member_promote(request)
                .await
                .unwrap_err();
            refused
                .message()
                .contains("stop or remove one of the two")
                .then_some(())
        })
        .await;

        mesh.kill(lost);
        until("it is promoted", async || {
            cluster(&mesh, leader).member_promote(request).await.ok()
        })
        .await;
        voters(&mesh, &[leader, other, index]).await;
    });
}
