//! A node with corrupt state reports it on its client port and rejects all other calls.

use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, HashKvRequest, LeaseGrantRequest, MemberListRequest,
    RangeRequest, SnapshotRequest, StatusRequest, WatchRequest,
};
use store_api::verdict::Proposed;
use store_disk::{CorruptionMarker, DataDir};
use store_sim::until;
use tonic::{Code, Status};

use crate::harness::{Mesh, Node, get, put};

/// Node 0 of three restarts with a corruption marker, while the others are down and cannot repair
/// it.
async fn corrupt_node() -> Mesh {
    let mut mesh = Mesh::form_with_backend(3).await;
    let leader = mesh.leader().await;
    mesh.node(leader).kv().put(put("a", "1")).await.unwrap();
    until("node 0 to have it", async || mesh.node(0).value("a")).await;
    for index in 0..3 {
        mesh.kill(index);
    }
    let data = until("the directory to be free", async || {
        DataDir::open(mesh.dirs[0].path()).ok()
    })
    .await;
    CorruptionMarker::State.save(&data).unwrap();
    drop(data);
    mesh.start_again(0).await;
    mesh
}

fn assert_refused<T: std::fmt::Debug>(response: Result<T, Status>) {
    let status = response.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let text = status.message();
    assert!(text.contains("found to differ"), "the cause: {text}");
    assert!(text.contains("try another node"), "the remedy: {text}");
    assert_eq!(Proposed::of(&status), Some(Proposed::No));
}

async fn alarms(node: &Node) -> Vec<AlarmMember> {
    let mut maintenance = MaintenanceClient::new(node.channel());
    let listed = maintenance.alarm(AlarmRequest::default()).await.unwrap();
    listed.into_inner().alarms
}

#[test]
fn a_corrupt_node_serves_nothing_from_its_state() {
    store_sim::test(async {
        let mesh = corrupt_node().await;
        let node = mesh.node(0);
        let mut kv = node.kv();
        assert_refused(kv.range(get("a")).await);
        let serializable = RangeRequest {
            serializable: true,
            ..get("a")
        };
        assert_refused(kv.range(serializable.clone()).await);
        assert_refused(kv.range_stream(serializable).await);
        assert_refused(kv.put(put("a", "2")).await);
        let mut leases = LeaseClient::new(node.channel());
        let grant = LeaseGrantRequest { ttl: 9, id: 0 };
        assert_refused(leases.lease_grant(grant).await);
        let mut watches = WatchClient::new(node.channel());
        let requests = futures_util::stream::pending::<WatchRequest>();
        assert_refused(watches.watch(requests).await);
        let mut maintenance = MaintenanceClient::new(node.channel());
        assert_refused(maintenance.snapshot(SnapshotRequest {}).await);
        assert_refused(maintenance.hash_kv(HashKvRequest { revision: 0 }).await);
        let mut members = ClusterClient::new(node.channel());
        assert_refused(members.member_list(MemberListRequest::default()).await);
        // The same applies to the node's own services.
        let leader_deadline = node
            .server
            .leader_deadline(&tonic::metadata::MetadataMap::new());
        assert_refused(
            node.server
                .linearizable_image(leader_deadline)
                .await
                .map(drop),
        );
    });
}

#[test]
fn a_corrupt_node_reports_it_in_status_and_alarms() {
    store_sim::test(async {
        let mesh = corrupt_node().await;
        let node = mesh.node(0);
        let mut maintenance = MaintenanceClient::new(node.channel());
        let status = maintenance
            .status(StatusRequest {})
            .await
            .unwrap()
            .into_inner();
        let id = node.store.id().0;
        assert!(
            status
                .errors
                .contains(&format!("memberID:{id} alarm:CORRUPT ")),
            "{:?}",
            status.errors
        );
        let names_cause = |text: &String| text.contains("found to differ");
        assert!(status.errors.iter().any(names_cause), "{:?}", status.errors);
        let corrupt = AlarmMember {
            member_id: id,
            alarm: AlarmType::Corrupt.into(),
        };
        assert_eq!(alarms(node).await, [corrupt]);
    });
}
