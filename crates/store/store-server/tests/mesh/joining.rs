//! Joining: a node starts as a learner and is promoted, possibly replacing a dead voter of its
//! name.

use model::{MeshId, Version};
use store_raft::Member;
use store_server::{JoinError, MemberState, request_join, request_rejoin};
use store_sim::until;

use crate::harness::{MESH, Mesh, get, put};

async fn voters(mesh: &Mesh, expected: &[u64]) {
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    until("these voters", async || {
        let status = mesh.node(mesh.leader().await).store.status();
        let mut voters: Vec<u64> = status.voters.iter().map(|voter| voter.id.0).collect();
        voters.sort_unstable();
        (voters == expected && status.learners.is_empty()).then_some(())
    })
    .await;
}

#[test]
fn a_joining_node_catches_up_and_is_promoted() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1).await;
        for n in 0..50 {
            mesh.node(0)
                .kv()
                .put(put(&format!("k{n}"), "v"))
                .await
                .unwrap();
        }
        let index = mesh.add("newcomer").await;
        let (old, new) = (mesh.node(0), mesh.node(index));
        let seeds = ["127.0.0.1:1".to_owned(), old.peer.to_string()];
        let joined = request_join(None, &seeds, &new.member(), Version::CURRENT, None)
            .await
            .unwrap();
        assert_eq!(joined.mesh_id, MESH);
        assert!(joined.members.contains(&new.member()));
        voters(&mesh, &[old.store.id().0, new.store.id().0]).await;
        let read = new.kv().range(get("k49")).await.unwrap().into_inner();
        assert_eq!(read.count, 1);
        // Joining is idempotent.
        request_join(None, &seeds, &new.member(), Version::CURRENT, Some(MESH))
            .await
            .unwrap();
    });
}

#[test]
fn a_follower_redirects_a_joining_node_to_the_leader() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let index = mesh.add("newcomer").await;
        let follower = mesh.node(mesh.follower().await).peer.to_string();
        let joined = request_join(
            None,
            &[follower],
            &mesh.node(index).member(),
            Version::CURRENT,
            None,
        )
        .await
        .unwrap();
        assert_eq!(joined.members.len(), 4);
    });
}

#[test]
fn a_successor_replaces_the_voter_of_its_name_once_that_is_dead() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let lost = mesh.follower().await;
        let lost_member = mesh.node(lost).member();
        mesh.kill(lost);
        let index = mesh.add(&lost_member.name).await;
        let seeds: Vec<String> = mesh.running().map(|node| node.peer.to_string()).collect();
        let me = mesh.node(index).member();

        let error = request_join(None, &seeds[..2], &me, Version::CURRENT, None)
            .await
            .unwrap_err();
        let JoinError::Refused(text) = &error else {
            panic!("{error}")
        };
        assert!(
            text.contains(&lost_member.name) && text.contains("--name"),
            "{text}"
        );

        mesh.gossip.set_state(lost_member.id, MemberState::Dead);
        request_join(None, &seeds[..2], &me, Version::CURRENT, None)
            .await
            .unwrap();
        let expected: Vec<u64> = mesh.running().map(|node| node.store.id().0).collect();
        voters(&mesh, &expected).await;
        mesh.node(index).kv().put(put("a", "v")).await.unwrap();
    });
}

#[test]
fn meshes_do_not_merge_and_a_node_without_a_mesh_accepts_no_joins() {
    store_sim::test(async {
        let mut mesh = Mesh::form(1).await;
        let index = mesh.add("outsider").await;
        let (member, outsider) = (mesh.node(0), mesh.node(index));
        let seeds = [member.peer.to_string()];
        let error = request_join(
            None,
            &seeds,
            &outsider.member(),
            Version::CURRENT,
            Some(MeshId(7)),
        )
        .await
        .unwrap_err();
        assert!(
            matches!(&error, JoinError::Refused(text) if text.contains("never merge")),
            "{error}"
        );
        let empty = outsider.peer.to_string();
        let error =
            request_rejoin(None, std::slice::from_ref(&empty), &member.member(), MESH).await;
        assert!(
            matches!(&error, Err(JoinError::Unavailable(text)) if text.contains("has not joined a mesh yet")),
            "{error:?}"
        );
        // The search continues with the next address.
        let both = [empty, member.peer.to_string()];
        request_rejoin(None, &both, &member.member(), MESH)
            .await
            .unwrap();
        let error = request_join(
            None,
            &["127.0.0.1:1".to_owned()],
            &outsider.member(),
            Version::CURRENT,
            None,
        )
        .await;
        assert!(matches!(error, Err(JoinError::Unavailable(text)) if text.contains("127.0.0.1:1")));
    });
}

#[test]
fn a_member_updates_its_address_and_stays_a_voter() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let moved = mesh.follower().await;
        let seeds: Vec<String> = mesh.running().map(|node| node.peer.to_string()).collect();
        let me = Member {
            client_addr: "127.0.0.1:9".to_owned(),
            ..mesh.node(moved).member()
        };
        let joined = request_rejoin(None, &seeds, &me, MESH).await.unwrap();
        assert!(joined.members.contains(&me));
        let status = mesh.node(mesh.leader().await).store.status();
        assert!(status.voters.contains(&me) && status.voters.len() == 3);
        // Repeating the request writes nothing.
        let log = status.last_log;
        request_rejoin(None, &seeds, &me, MESH).await.unwrap();
        assert_eq!(mesh.node(mesh.leader().await).store.status().last_log, log);
    });
}

#[test]
fn an_address_cannot_be_reused_until_its_member_is_dead() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let (claimed, claimant) = (mesh.node(mesh.leader().await), mesh.follower().await);
        let (claimed, claimant) = (claimed.member(), mesh.node(claimant).member());
        let seeds: Vec<String> = mesh.running().map(|node| node.peer.to_string()).collect();
        for (flag, twice) in [
            (
                "--peer-addr",
                Member {
                    peer_addr: claimed.peer_addr.clone(),
                    ..claimant.clone()
                },
            ),
            (
                "--client-addr",
                Member {
                    client_addr: claimed.client_addr.clone(),
                    ..claimant.clone()
                },
            ),
        ] {
            let error = request_rejoin(None, &seeds, &twice, MESH)
                .await
                .unwrap_err();
            let JoinError::Refused(text) = &error else {
                panic!("{error}")
            };
            assert!(
                text.contains(flag) && text.contains(&claimed.name),
                "{text}"
            );
        }
        // The same applies to a new node, until the member is dead.
        let index = mesh.add("newcomer").await;
        let new = Member {
            peer_addr: claimed.peer_addr.clone(),
            ..mesh.node(index).member()
        };
        let error = request_join(None, &seeds, &new, Version::CURRENT, None)
            .await
            .unwrap_err();
        assert!(matches!(error, JoinError::Refused(_)), "{error}");
        mesh.gossip.set_state(claimed.id, MemberState::Dead);
        request_join(None, &seeds, &new, Version::CURRENT, None)
            .await
            .unwrap();
    });
}

#[test]
fn a_removed_member_cannot_rejoin() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let leader = mesh.node(mesh.leader().await);
        let gone = mesh.node(mesh.follower().await).member();
        leader.store.remove(gone.id).await.unwrap();
        let seeds: Vec<String> = mesh.running().map(|node| node.peer.to_string()).collect();
        let error = request_rejoin(None, &seeds, &gone, MESH).await.unwrap_err();
        let JoinError::Removed(text) = &error else {
            panic!("{error}")
        };
        let remedy = "move its data directory aside";
        assert!(
            text.contains("was removed") && text.contains(remedy),
            "{text}"
        );
        assert!(leader.store.status().member(gone.id).is_none());
    });
}
