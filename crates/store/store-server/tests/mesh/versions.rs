//! Members of different versions: the cluster version, joins and downgrades.

use model::Version;
use store_api::errors;
use store_api::etcdserverpb::downgrade_request::DowngradeAction;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::{DowngradeRequest, StatusRequest};
use store_disk::DataDir;
use store_mvcc::{AgreedVersion, Caller, Command, SetVersionOp};
use store_raft::{StartError, Store, StoreConfig};
use store_server::{JoinError, request_join};
use store_sim::until;
use tonic::{Code, Status};

use crate::harness::{Mesh, Node, NodeSettings, put};

pub(crate) fn v(minor: u16) -> Version {
    Version { major: 0, minor }
}

async fn mesh_of(size: usize, version: Version) -> Mesh {
    let settings = NodeSettings {
        has_backend: true,
        version,
        ..NodeSettings::default()
    };
    Mesh::form_with_settings(size, settings).await
}

pub(crate) async fn agreed(mesh: &Mesh, version: Version, downgrade: bool) {
    until("all to agree on the version", async || {
        let expected = Some(AgreedVersion { version, downgrade });
        mesh.running()
            .all(|node| node.store.image().meta().version == expected)
            .then_some(())
    })
    .await;
}

/// Submits a command that needs this cluster version.
async fn request_version(node: &Node, version: Version) -> Result<(), Status> {
    let command = Command::SetClusterVersion(SetVersionOp {
        version,
        downgrade: false,
    });
    let leader_deadline = node
        .server
        .leader_deadline(&tonic::metadata::MetadataMap::new());
    node.server
        .writer()
        .submit(&Caller::Anonymous, command, leader_deadline)
        .await?;
    Ok(())
}

pub(crate) async fn downgrade(
    node: &Node,
    action: DowngradeAction,
    version: &str,
) -> Result<String, Status> {
    let request = DowngradeRequest {
        action: action.into(),
        version: version.to_owned(),
    };
    let mut maintenance = MaintenanceClient::new(node.channel());
    Ok(maintenance.downgrade(request).await?.into_inner().version)
}

#[test]
fn the_cluster_version_rises_once_the_last_member_is_upgraded() {
    store_sim::test(async {
        let settings = NodeSettings {
            has_backend: true,
            version: v(8),
            gossiped_version: Some(v(7)),
            ..NodeSettings::default()
        };
        let mesh = Mesh::form_with_settings(3, settings).await;
        agreed(&mesh, v(7), false).await;
        // The other members are upgraded, and the last one's version is unknown.
        let last = mesh.node(mesh.follower().await);
        mesh.gossip.forget(last.store.id());
        for node in mesh
            .running()
            .filter(|node| node.store.id() != last.store.id())
        {
            mesh.gossip.set_version(node.store.id(), v(8));
        }
        let refused = request_version(last, v(8)).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        let expected = format!(
            "skein: a cluster version change needs every node at version 0.8 or newer; the \
             cluster version is 0.7: upgrade {}",
            last.member().name
        );
        assert_eq!(refused.message(), expected);
        last.kv().put(put("a", "v")).await.unwrap();
        assert_eq!(last.store.image().cluster_version(), v(7));

        mesh.gossip.set_version(last.store.id(), v(8));
        agreed(&mesh, v(8), false).await;
        request_version(last, v(8)).await.unwrap();
    });
}

#[test]
fn only_the_same_or_the_next_minor_version_can_join() {
    store_sim::test(async {
        let mut mesh = mesh_of(1, v(7)).await;
        agreed(&mesh, v(7), false).await;
        let seeds = [mesh.node(0).peer.to_string()];
        for (version, remedy) in [
            (v(6), "run version 0.7 or the next minor version"),
            (
                v(9),
                "first upgrade the members, one minor version at a time",
            ),
        ] {
            let index = mesh.add_with_version("newcomer", version).await;
            let refused =
                request_join(None, &seeds, &mesh.node(index).member(), version, None).await;
            let Err(JoinError::Refused(text)) = refused else {
                panic!("{refused:?}")
            };
            assert!(text.contains("the cluster version is 0.7"), "{text}");
            assert!(text.contains(remedy), "{text}");
            mesh.kill(index);
        }
        let index = mesh.add_with_version("newcomer", v(8)).await;
        request_join(None, &seeds, &mesh.node(index).member(), v(8), None)
            .await
            .unwrap();
        mesh.node(index).kv().put(put("a", "v")).await.unwrap();
        assert_eq!(mesh.node(0).store.image().cluster_version(), v(7));
    });
}

#[test]
fn only_a_node_that_is_older_than_its_data_does_not_start() {
    store_sim::test(async {
        let mut mesh = mesh_of(1, v(7)).await;
        agreed(&mesh, v(7), false).await;
        let store = mesh.node(0).store.clone();
        store.snapshot().await;
        until("a snapshot", async || {
            (store.status().snapshot > 0).then_some(())
        })
        .await;
        drop(store);
        mesh.kill(0);
        let data = until("the data directory", async || {
            DataDir::open(mesh.dirs[0].path()).ok()
        })
        .await;
        let config = |version| StoreConfig {
            version,
            ..StoreConfig::new(data.clone())
        };
        match Store::start(config(v(6))).await {
            Err(StartError::Version(text)) => assert_eq!(
                text,
                "this node runs version 0.6, but the cluster version is 0.7: run version 0.7 or the \
                 next minor version"
            ),
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("it starts"),
        }
        let store = Store::start(config(v(9))).await.unwrap();
        assert_eq!(store.image().cluster_version(), v(7));
    });
}

/// After a crash the backend may be incomplete, and the snapshot may predate the downgrade.
#[test]
fn an_older_node_finds_the_downgrade_in_its_log() {
    store_sim::test(async {
        let mut mesh = mesh_of(1, v(7)).await;
        agreed(&mesh, v(7), false).await;
        let store = mesh.node(0).store.clone();
        store.snapshot().await;
        until("a snapshot", async || {
            (store.status().snapshot > 0).then_some(())
        })
        .await;
        drop(store);
        downgrade(mesh.node(0), DowngradeAction::Enable, "0.6")
            .await
            .unwrap();
        mesh.kill(0);
        let data = until("the data directory", async || {
            DataDir::open(mesh.dirs[0].path()).ok()
        })
        .await;
        std::fs::remove_dir_all(mesh.dirs[0].path().join("rows")).unwrap();
        let config = StoreConfig {
            version: v(6),
            ..StoreConfig::new(data)
        };
        let store = Store::start(config).await.unwrap();
        until("the version to be lowered here", async || {
            (store.image().cluster_version() == v(6)).then_some(())
        })
        .await;
    });
}

#[test]
fn a_downgrade_blocks_newer_commands_until_it_is_cancelled() {
    store_sim::test(async {
        let mut mesh = mesh_of(3, v(8)).await;
        agreed(&mesh, v(8), false).await;
        let follower = mesh.follower().await;
        let node = mesh.node(follower);
        for (action, version, error) in [
            (
                DowngradeAction::Validate,
                "0.6",
                errors::invalid_downgrade_target_version(),
            ),
            (
                DowngradeAction::Validate,
                "0.8",
                errors::invalid_downgrade_target_version(),
            ),
            (
                DowngradeAction::Enable,
                "0.x",
                errors::wrong_downgrade_version_format(),
            ),
            (DowngradeAction::Cancel, "", errors::no_inflight_downgrade()),
        ] {
            let got = downgrade(node, action, version).await.unwrap_err();
            assert_eq!((got.code(), got.message()), (error.code(), error.message()));
        }
        assert_eq!(
            downgrade(node, DowngradeAction::Validate, "0.7")
                .await
                .unwrap(),
            "0.8"
        );
        agreed(&mesh, v(8), false).await;

        assert_eq!(
            downgrade(node, DowngradeAction::Enable, "0.7")
                .await
                .unwrap(),
            "0.8"
        );
        agreed(&mesh, v(7), true).await;
        let again = downgrade(node, DowngradeAction::Enable, "0.6")
            .await
            .unwrap_err();
        assert_eq!(again.message(), errors::downgrade_in_process().message());
        let mut maintenance = MaintenanceClient::new(node.channel());
        let status = maintenance.status(StatusRequest {}).await.unwrap();
        let info = status.into_inner().downgrade_info.unwrap();
        assert_eq!((info.enabled, info.target_version.as_str()), (true, "0.7"));

        // Newer commands are rejected although all members support them.
        let refused = request_version(node, v(8)).await.unwrap_err();
        assert!(
            refused.message().ends_with(
                "the cluster version is 0.7: try again in a moment, or cancel the downgrade"
            ),
            "{refused}"
        );
        // A new node of the older version could not replay the log. Downgraded members restart from
        // their applied state.
        let seeds = [node.peer.to_string()];
        let index = mesh.add_with_version("newcomer", v(7)).await;
        let newcomer = mesh.node(index);
        let refused = request_join(None, &seeds, &newcomer.member(), v(7), None).await;
        assert!(
            matches!(&refused, Err(JoinError::Refused(text)) if text.contains("is in progress")),
            "{refused:?}"
        );
        mesh.kill(index);

        downgrade(mesh.node(follower), DowngradeAction::Cancel, "")
            .await
            .unwrap();
        // All members are newer, so the version rises again immediately.
        agreed(&mesh, v(8), false).await;
    });
}

#[test]
fn a_downgrade_is_rejected_while_a_member_is_too_new() {
    store_sim::test(async {
        let settings = NodeSettings {
            has_backend: true,
            version: v(7),
            gossiped_version: Some(v(8)),
            ..NodeSettings::default()
        };
        let mesh = Mesh::form_with_settings(3, settings).await;
        agreed(&mesh, v(7), false).await;
        let (leader, follower) = (mesh.leader().await, mesh.follower().await);
        let refused = downgrade(mesh.node(follower), DowngradeAction::Enable, "0.6")
            .await
            .unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        let named = &mesh.node(follower).member().name;
        assert!(
            refused.message().contains("within one minor version")
                && refused.message().contains(named),
            "{refused}"
        );
        // The leader uses its real version for itself, so only the others are too new.
        assert!(!refused.message().contains(&mesh.node(leader).member().name));

        for node in mesh.running() {
            mesh.gossip.set_version(node.store.id(), v(7));
        }
        downgrade(mesh.node(follower), DowngradeAction::Enable, "0.6")
            .await
            .unwrap();
        agreed(&mesh, v(6), true).await;
    });
}
