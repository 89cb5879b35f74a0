//! Clients that logged in once, longer ago than the token TTL.

use std::time::Duration;

use futures_util::stream;
use model::Version;
use store_api::errors;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::{AuthUserChangePasswordRequest, LeaseKeepAliveRequest, WatchRequest};
use store_server::{Limits, request_join};
use store_sim::until;
use tokio::time::sleep;
use tonic::Status;

use super::leases::{LEASE_TTL, lease_key, renew};
use super::{ROOT, assert_same, auth, authenticate, enable_auth, with_token};
use crate::harness::{Mesh, Node, put};

const TTL: Duration = Duration::from_secs(20);

/// A mesh with auth, and a token of `ann`.
async fn form(size: usize) -> (Mesh, String) {
    let limits = Limits {
        auth_token_ttl: TTL,
        ..Limits::default()
    };
    let mesh = Mesh::form_with(size, limits).await;
    let (_, ann) = enable_auth(mesh.node(0)).await;
    (mesh, ann)
}

async fn write(node: &Node, token: &str) -> Result<(), Status> {
    node.kv()
        .put(with_token(token, put("b/1", "v")))
        .await
        .map(drop)
}

async fn write_beyond_the_ttl(node: &Node, token: &str) {
    for _ in 0..6 {
        sleep(TTL / 4).await;
        write(node, token).await.unwrap();
    }
}

async fn assert_expired(mesh: &Mesh, token: &str) {
    for node in mesh.running() {
        let refused = write(node, token).await.unwrap_err();
        assert_same(&refused, &errors::invalid_auth_token());
    }
}

#[test]
fn a_token_in_use_survives_a_rolling_restart_and_an_idle_one_expires() {
    store_sim::test(async {
        let (mut mesh, ann) = form(3).await;
        let idle = authenticate(mesh.node(0), ROOT).await.unwrap();
        write_beyond_the_ttl(mesh.node(0), &ann).await;
        for index in 0..3 {
            mesh.kill(index);
            mesh.leader().await;
            mesh.start_in_place(index).await;
            write(mesh.node(index), &ann).await.unwrap();
        }
        assert_expired(&mesh, &idle).await;
        sleep(TTL + TTL / 4).await;
        assert_expired(&mesh, &ann).await;
    });
}

#[test]
fn a_token_in_use_is_valid_on_new_servers_that_never_saw_it() {
    store_sim::test(async {
        let (mut mesh, ann) = form(1).await;
        write_beyond_the_ttl(mesh.node(0), &ann).await;
        let seeds = [mesh.node(0).peer.to_string()];
        for name in ["second", "third"] {
            let index = mesh.add(name).await;
            let member = mesh.node(index).member();
            request_join(None, &seeds, &member, Version::CURRENT, None)
                .await
                .unwrap();
        }
        until("three voters", async || {
            write(mesh.node(0), &ann).await.unwrap();
            let mut all = mesh.running().map(|node| node.store.status());
            all.all(|it| it.voters.len() == 3 && !it.joint)
                .then_some(())
        })
        .await;
        mesh.kill(0);
        mesh.leader().await;
        mesh.settle().await;
        for node in mesh.running() {
            write(node, &ann).await.unwrap();
        }
    });
}

#[test]
fn a_token_is_in_use_while_its_stream_is_open() {
    store_sim::test(async {
        let (mesh, ann) = form(3).await;
        let requests = with_token(&ann, stream::empty::<WatchRequest>());
        let mut client = WatchClient::new(mesh.node(0).channel());
        let watch = client.watch(requests).await.unwrap();
        sleep(TTL * 2).await;
        write(mesh.node(1), &ann).await.unwrap();
        drop((watch, client));
        sleep(TTL * 2).await;
        assert_expired(&mesh, &ann).await;
    });
}

#[test]
fn an_expired_token_only_renews_leases_and_only_until_the_password_changes() {
    store_sim::test(async {
        let (mesh, ann) = form(1).await;
        let node = mesh.node(0);
        lease_key(node, &ann, 7, "b/lock").await;
        sleep(TTL * 2).await;
        let requests = with_token(&ann, stream::pending::<LeaseKeepAliveRequest>());
        let mut client = LeaseClient::new(node.channel());
        let _open = client.lease_keep_alive(requests).await.unwrap();
        assert_eq!(renew(node, &ann, 7).await.unwrap(), LEASE_TTL);
        assert_expired(&mesh, &ann).await;

        let root = authenticate(node, ROOT).await.unwrap();
        let change = AuthUserChangePasswordRequest {
            name: "ann".to_owned(),
            password: "another".to_owned(),
            ..Default::default()
        };
        auth(node)
            .user_change_password(with_token(&root, change))
            .await
            .unwrap();
        let refused = renew(node, &ann, 7).await.unwrap_err();
        assert_same(&refused, &errors::invalid_auth_token());
    });
}
