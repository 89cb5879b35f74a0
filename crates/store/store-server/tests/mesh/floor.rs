//! Meshes below the floor of the cluster version: new ones, and those that an older release stored.

use std::time::Duration;

use model::{NodeId, Version};
use store_api::etcdserverpb::downgrade_request::DowngradeAction;
use store_api::verdict::Proposed;
use store_mvcc::{
    Caller, Command, DeleteOp, GrantOp, ImportOp, ImportStep, KeepAliveOp, KeyRange, Op, Proposal,
    PutOp, SetVersionOp, TxnOp,
};
use store_server::{CommandResponse, WriteOutcome, request_join};
use tokio::time::sleep;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::harness::{MESH, Mesh, Node, NodeSettings, get, put};
use crate::versions::{agreed, downgrade, v};

/// Three servers of this build, at the cluster version that an older release has left.
async fn stored_by(release: Version) -> Mesh {
    let settings = NodeSettings {
        gossiped_version: Some(release),
        ..NodeSettings::default()
    };
    let mesh = Mesh::form_with_settings(3, settings).await;
    agreed(&mesh, release, false).await;
    mesh
}

/// Makes the real versions of the running servers known.
fn announce_versions(mesh: &Mesh) {
    for node in mesh.running() {
        mesh.gossip.set_version(node.store.id(), Version::CURRENT);
    }
}

/// Loses a follower for good, and returns its id and name. The others have been upgraded.
async fn lose_a_server(mesh: &mut Mesh) -> (NodeId, String) {
    let index = mesh.follower().await;
    let lost = mesh.node(index).member();
    mesh.kill(index);
    mesh.gossip.forget(lost.id);
    announce_versions(mesh);
    (lost.id, lost.name)
}

/// Commits what the older release has written.
async fn commit(mesh: &Mesh, command: Command) {
    let store = &mesh.node(mesh.leader().await).store;
    let outcome = store.propose(&Proposal::internal(command)).await;
    outcome.unwrap().result.unwrap();
}

async fn submit(node: &Node, caller: Caller, command: Command) -> Result<WriteOutcome, Status> {
    let deadline = node.server.leader_deadline(&MetadataMap::new());
    let writer = node.server.writer();
    writer.submit(&caller, command, deadline).await
}

async fn assert_refused(mesh: &Mesh, code: Code, remedy: &str) {
    for node in mesh.running() {
        let refused = node.kv().put(put("refused", "v")).await.unwrap_err();
        assert_eq!(refused.code(), code, "{refused}");
        assert_eq!(Proposed::of(&refused), Some(Proposed::No));
        assert!(refused.message().ends_with(remedy), "{refused}");
        let read = node.kv().range(get("refused")).await.unwrap();
        assert_eq!(read.into_inner().count, 0);
    }
}

async fn assert_writable(mesh: &Mesh) {
    for node in mesh.running() {
        node.kv().put(put("a", "v")).await.unwrap();
    }
}

#[test]
fn the_first_writes_of_a_new_mesh_wait_until_its_members_are_known() {
    store_sim::test(async {
        let settings = NodeSettings::default();
        let gossip = settings.gossip.clone();
        let mesh = store_sim::Mesh::<Node>::unformed(3, settings).await;
        let members = Vec::from_iter(mesh.running().map(Node::member));
        let ids = Vec::from_iter(members.iter().map(|member| member.id));
        ids.iter().for_each(|id| gossip.forget(*id));
        mesh.node(0).store.initialize(members, MESH).await.unwrap();
        let leader = mesh.node(mesh.leader().await);
        let follower = mesh.node(mesh.follower().await);
        let write = async |node: &Node| {
            node.kv().put(put("a", "v")).await.unwrap();
            assert_eq!(leader.store.image().cluster_version(), Version::CURRENT);
        };
        let announce = async {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(leader.value("a"), None);
            ids.iter()
                .for_each(|id| gossip.set_version(*id, Version::CURRENT));
        };
        tokio::join!(write(leader), write(follower), announce);
    });
}

#[test]
fn a_mesh_of_any_older_release_accepts_writes_once_every_server_is_upgraded() {
    store_sim::test(async {
        for minor in 1..Version::FLOOR.minor {
            let mesh = stored_by(v(minor)).await;
            announce_versions(&mesh);
            assert_writable(&mesh).await;
            let image = mesh.node(mesh.leader().await).store.image();
            assert_eq!(image.cluster_version(), Version::CURRENT);
        }
    });
}

#[test]
fn a_mesh_at_the_floor_accepts_writes_while_a_server_is_unknown() {
    store_sim::test(async {
        let mut mesh = stored_by(Version::FLOOR).await;
        lose_a_server(&mut mesh).await;
        assert_writable(&mesh).await;
        agreed(&mesh, Version::FLOOR, false).await;
    });
}

#[test]
fn an_older_server_blocks_writes_and_is_named() {
    store_sim::test(async {
        let mesh = stored_by(v(5)).await;
        let old = mesh.node(mesh.follower().await).member();
        announce_versions(&mesh);
        mesh.gossip.set_version(old.id, v(5));
        let message = format!(
            "skein: writes need cluster version 0.6 or newer; the cluster version is 0.5: upgrade {}",
            old.name
        );
        assert_refused(&mesh, Code::FailedPrecondition, &message).await;
    });
}

#[test]
fn a_lost_server_blocks_writes_until_it_is_removed() {
    store_sim::test(async {
        let mut mesh = stored_by(v(3)).await;
        let (id, name) = lose_a_server(&mut mesh).await;
        let remedy = format!("start or remove {name}, whose version is unknown");
        assert_refused(&mesh, Code::Unavailable, &remedy).await;

        // With the built-in CA, the removal starts with an internal write.
        let follower = mesh.node(mesh.follower().await);
        let departure = Command::Txn(TxnOp {
            success: vec![Op::Put(PutOp::new("/skein/internal/departure", "{}"))],
            ..TxnOp::default()
        });
        submit(follower, Caller::Internal, departure).await.unwrap();
        follower.server.remove_member(id).await.unwrap();
        assert_writable(&mesh).await;
    });
}

#[test]
fn the_replacement_of_a_lost_server_can_join() {
    store_sim::test(async {
        let mut mesh = stored_by(v(4)).await;
        let (id, name) = lose_a_server(&mut mesh).await;
        mesh.gossip.set_state(id, store_server::MemberState::Dead);
        mesh.options.gossiped_version = None;
        let seeds = [mesh.node(mesh.leader().await).peer.to_string()];
        let new = mesh.add(&name).await;
        let member = mesh.node(new).member();
        request_join(None, &seeds, &member, Version::CURRENT, None)
            .await
            .unwrap();
        agreed(&mesh, Version::CURRENT, false).await;
        assert_writable(&mesh).await;
    });
}

#[test]
fn leases_stay_alive_below_the_floor() {
    store_sim::test(async {
        let mut mesh = stored_by(v(4)).await;
        let (id, ttl, age_ms) = (7, 5, 0);
        commit(&mesh, Command::Grant(GrantOp { id, ttl, age_ms })).await;
        lose_a_server(&mut mesh).await;
        let follower = mesh.node(mesh.follower().await);
        for _ in 0..3 * ttl {
            let ids = vec![id];
            let command = Command::KeepAlive(KeepAliveOp { ids, age_ms });
            let renewed = submit(follower, Caller::Anonymous, command).await.unwrap();
            assert!(matches!(renewed.response, CommandResponse::KeepAlive(ttls) if ttls == [ttl]));
            sleep(Duration::from_secs(1)).await;
        }
        agreed(&mesh, v(4), false).await;
    });
}

#[test]
fn an_import_can_be_aborted_and_an_alarm_cleared_below_the_floor() {
    store_sim::test(async {
        let mesh = stored_by(v(4)).await;
        let import = |step| Command::Import(ImportOp { session: 1, step });
        let begin = ImportStep::Begin {
            source_id: 1,
            base_revision: 9,
        };
        let alarm = "/skein/alarms/CORRUPT/1";
        commit(&mesh, Command::Put(PutOp::new(alarm, ""))).await;
        commit(&mesh, import(begin)).await;
        let leader = mesh.node(mesh.leader().await);
        let clear = Command::Delete(DeleteOp::new(KeyRange::key(alarm)));
        for command in [import(ImportStep::Abort), clear] {
            submit(leader, Caller::Anonymous, command).await.unwrap();
        }
        let image = leader.store.image();
        assert!(image.import().is_none() && !image.has_alarms());
        assert_eq!(image.cluster_version(), v(4));
    });
}

#[test]
fn a_recorded_downgrade_blocks_writes_until_it_is_cancelled() {
    store_sim::test(async {
        let mesh = stored_by(v(6)).await;
        let op = SetVersionOp {
            version: v(5),
            downgrade: true,
        };
        commit(&mesh, Command::SetClusterVersion(op)).await;
        announce_versions(&mesh);
        agreed(&mesh, v(5), true).await;
        assert_refused(&mesh, Code::FailedPrecondition, "`skein downgrade cancel`").await;
        let follower = mesh.node(mesh.follower().await);
        downgrade(follower, DowngradeAction::Cancel, "")
            .await
            .unwrap();
        assert_writable(&mesh).await;
    });
}

#[test]
fn no_downgrade_goes_below_the_floor() {
    store_sim::test(async {
        let mesh = stored_by(v(6)).await;
        for action in [DowngradeAction::Validate, DowngradeAction::Enable] {
            let refused = downgrade(mesh.node(0), action, "0.5").await.unwrap_err();
            assert_eq!(refused.code(), Code::FailedPrecondition);
            assert!(
                refused.message().ends_with("every node to 0.6"),
                "{refused}"
            );
        }
        agreed(&mesh, v(6), false).await;
    });
}
