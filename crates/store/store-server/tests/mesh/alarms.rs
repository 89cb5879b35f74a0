//! Alarms that an operator raises apply on every node until they are cleared.

use store_api::errors;
use store_api::etcdserverpb::alarm_request::AlarmAction;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, LeaseGrantRequest, StatusRequest,
};
use store_sim::until;
use tonic::Status;

use crate::harness::{Mesh, Node, delete, get, put};

async fn alarm(node: &Node, action: AlarmAction, alarm: AlarmMember) -> Vec<AlarmMember> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: alarm.member_id,
        alarm: alarm.alarm,
    };
    let response = MaintenanceClient::new(node.channel()).alarm(request).await;
    response.unwrap().into_inner().alarms
}

async fn until_all_list(mesh: &Mesh, expected: &[AlarmMember]) {
    for node in mesh.running() {
        until("the alarms to be listed", async || {
            let listed = alarm(node, AlarmAction::Get, AlarmMember::default()).await;
            (listed == expected).then_some(())
        })
        .await;
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, expected: &Status) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), expected.code());
    assert_eq!(status.message(), expected.message());
}

#[test]
fn nospace_rejects_puts_on_every_node_until_it_is_cleared() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let follower = mesh.follower().await;
        let raised = AlarmMember {
            member_id: 123,
            alarm: AlarmType::Nospace.into(),
        };
        mesh.node(0).kv().put(put("a", "1")).await.unwrap();
        for _ in 0..2 {
            let listed = alarm(mesh.node(follower), AlarmAction::Activate, raised).await;
            assert_eq!(listed, [raised]);
        }
        until_all_list(&mesh, &[raised]).await;
        for node in mesh.running() {
            assert_refused(node.kv().put(put("a", "2")).await, &errors::no_space());
            let grant = LeaseGrantRequest { id: 0, ttl: 60 };
            let granted = LeaseClient::new(node.channel()).lease_grant(grant).await;
            assert_refused(granted, &errors::no_space());
            node.kv().range(get("a")).await.unwrap();
            node.kv().delete_range(delete("a")).await.unwrap();
        }
        let node = mesh.node(follower);
        let mut maintenance = MaintenanceClient::new(node.channel());
        let status = maintenance.status(StatusRequest {}).await.unwrap();
        assert_eq!(status.into_inner().errors, ["memberID:123 alarm:NOSPACE "]);

        assert_eq!(alarm(node, AlarmAction::Deactivate, raised).await, [raised]);
        assert_eq!(alarm(node, AlarmAction::Deactivate, raised).await, []);
        until_all_list(&mesh, &[]).await;
        node.kv().put(put("a", "3")).await.unwrap();
    });
}

#[test]
fn corrupt_rejects_reads_and_writes_even_after_a_restart() {
    store_sim::test(async {
        let mut mesh = Mesh::form_with_backend(1).await;
        let node = mesh.node(0);
        let none = AlarmMember::default();
        assert_eq!(alarm(node, AlarmAction::Activate, none).await, []);
        let raised = AlarmMember {
            member_id: 0,
            alarm: AlarmType::Corrupt.into(),
        };
        assert_eq!(alarm(node, AlarmAction::Activate, raised).await, [raised]);
        mesh.restart(0).await;
        mesh.leader().await;
        until_all_list(&mesh, &[raised]).await;
        let node = mesh.node(0);
        assert_refused(node.kv().range(get("a")).await, &errors::corrupt());
        assert_refused(node.kv().put(put("a", "1")).await, &errors::corrupt());
        let grant = LeaseGrantRequest { id: 0, ttl: 60 };
        let granted = LeaseClient::new(node.channel()).lease_grant(grant).await;
        assert_refused(granted, &errors::corrupt());
        assert_eq!(alarm(node, AlarmAction::Deactivate, raised).await, [raised]);
        node.kv().put(put("a", "1")).await.unwrap();
    });
}
