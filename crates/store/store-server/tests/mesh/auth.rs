//! Authentication and authorization over gRPC, on every node and across failures.

mod certificates;
mod leases;
mod old_tokens;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::Stream;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use store_api::authpb::permission::Type;
use store_api::authpb::{Permission, UserAddOptions};
use store_api::errors;
use store_api::etcdserverpb::alarm_request::AlarmAction;
use store_api::etcdserverpb::auth_client::AuthClient;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::*;
use store_api::v3electionpb::election_client::ElectionClient;
use store_api::v3electionpb::{CampaignRequest, LeaderRequest};
use store_api::v3lockpb::lock_client::LockClient;
use store_api::v3lockpb::{LockRequest, UnlockRequest};
use store_api::verdict::Proposed;
use store_client::prefix_end;
use store_server::Limits;
use store_sim::until;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::harness::{Mesh, Node, delete, get, put};

/// A user name and password.
#[derive(Clone, Copy)]
pub(crate) struct Login<'a> {
    name: &'a str,
    password: &'a str,
}

const fn login<'a>(name: &'a str, password: &'a str) -> Login<'a> {
    Login { name, password }
}

const ROOT: Login<'_> = login("root", "secret of root");
pub(crate) const ANN: Login<'_> = login("ann", "secret of ann");
/// The only etcd method that needs no token.
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

pub(crate) fn auth(node: &Node) -> AuthClient<Channel> {
    AuthClient::new(node.channel())
}

pub(crate) fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let token = token.parse().expect("a token is ASCII");
    request.metadata_mut().insert("token", token);
    request
}

pub(crate) async fn authenticate(node: &Node, credentials: Login<'_>) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: credentials.name.to_owned(),
        password: credentials.password.to_owned(),
    };
    Ok(auth(node).authenticate(request).await?.into_inner().token)
}

async fn add_user(node: &Node, token: &str, credentials: Login<'_>) -> Result<(), Status> {
    let request = AuthUserAddRequest {
        name: credentials.name.to_owned(),
        password: credentials.password.to_owned(),
        ..Default::default()
    };
    auth(node)
        .user_add(with_token(token, request))
        .await
        .map(drop)
}

pub(crate) async fn grant(node: &Node, token: &str, user: &str, role: &str) -> Result<(), Status> {
    let request = AuthUserGrantRoleRequest {
        user: user.to_owned(),
        role: role.to_owned(),
    };
    auth(node)
        .user_grant_role(with_token(token, request))
        .await
        .map(drop)
}

pub(crate) async fn revoke(node: &Node, token: &str, user: &str, role: &str) -> Result<(), Status> {
    let request = AuthUserRevokeRoleRequest {
        name: user.to_owned(),
        role: role.to_owned(),
    };
    auth(node)
        .user_revoke_role(with_token(token, request))
        .await
        .map(drop)
}

/// Adds a role named `prefix` with this permission on the prefix.
pub(crate) async fn allow(
    node: &Node,
    token: &str,
    kind: Type,
    prefix: &str,
) -> Result<(), Status> {
    let (key, range_end) = (prefix.to_owned().into(), prefix_end(prefix.as_bytes()));
    let name = prefix.to_owned();
    let mut client = auth(node);
    let add = AuthRoleAddRequest { name: name.clone() };
    client.role_add(with_token(token, add)).await?;
    let perm = Some(Permission {
        perm_type: kind.into(),
        key,
        range_end,
    });
    let request = AuthRoleGrantPermissionRequest { name, perm };
    client
        .role_grant_permission(with_token(token, request))
        .await?;
    Ok(())
}

/// Adds `root`, and `ann` who may read `r/`, write `w/` and do both on `b/`. Enables auth and
/// returns the tokens of both.
pub(crate) async fn enable_auth(node: &Node) -> (String, String) {
    for credentials in [ROOT, ANN] {
        add_user(node, "", credentials).await.unwrap();
    }
    grant(node, "", "root", "root").await.unwrap();
    for (kind, prefix) in [
        (Type::Read, "r/"),
        (Type::Write, "w/"),
        (Type::Readwrite, "b/"),
    ] {
        allow(node, "", kind, prefix).await.unwrap();
        grant(node, "", "ann", prefix).await.unwrap();
    }
    auth(node).auth_enable(AuthEnableRequest {}).await.unwrap();
    let root = authenticate(node, ROOT).await.unwrap();
    let ann = authenticate(node, ANN).await.unwrap();
    (root, ann)
}

#[track_caller]
pub(crate) fn assert_same(got: &Status, expected: &Status) {
    assert_eq!(
        (got.code(), got.message()),
        (expected.code(), expected.message())
    );
}

#[track_caller]
pub(crate) fn assert_denied<T: std::fmt::Debug>(got: Result<T, Status>) {
    assert_same(&got.unwrap_err(), &errors::permission_denied());
}

/// Calls a method with an empty message.
async fn call(node: &Node, path: &str, token: Option<&str>) -> Result<(), Status> {
    call_with(node.channel(), path, token, tokio_stream::once(())).await
}

/// Calls a method with these messages, which are all empty.
pub(crate) async fn call_with(
    channel: Channel,
    path: &str,
    token: Option<&str>,
    messages: impl Stream<Item = ()> + Send + 'static,
) -> Result<(), Status> {
    let mut raw = tonic::client::Grpc::new(channel);
    raw.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let mut request = Request::new(messages);
    if let Some(token) = token {
        let token = token.parse().unwrap();
        request.metadata_mut().insert("token", token);
    }
    let path = PathAndQuery::try_from(path).unwrap();
    let mut responses = raw.streaming(request, path, codec).await?.into_inner();
    responses.message().await.map(drop)
}

#[test]
fn every_method_requires_authentication() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (_, ann) = enable_auth(node).await;
        let mut roots = BTreeSet::new();
        let methods = methods();
        assert!(methods.len() > 40, "{}", methods.len());
        for path in &methods {
            let anonymous = call(node, path, None).await.expect_err(path);
            assert_eq!(
                anonymous.message(),
                errors::user_empty().message(),
                "{path}"
            );
            assert_eq!(anonymous.code(), Code::InvalidArgument, "{path}");
            assert_eq!(Proposed::of(&anonymous), Some(Proposed::No), "{path}");
            let invalid = call(node, path, Some("abc.7")).await.expect_err(path);
            assert_same(&invalid, &errors::invalid_auth_token());
            // Skip the streams that would wait for more requests; they do not need root.
            let (_, name) = path.rsplit_once('/').unwrap();
            if !["Watch", "Observe"].contains(&name)
                && let Err(status) = call(node, path, Some(&ann)).await
                && status.code() == Code::PermissionDenied
            {
                roots.insert(name.to_owned());
            }
        }
        let wrong = call(node, AUTHENTICATE, None).await.unwrap_err();
        assert_same(&wrong, &errors::auth_failed());
        let expected = [
            "AuthEnable AuthDisable UserAdd UserGet UserList UserDelete UserChangePassword",
            "UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission",
            "RoleRevokePermission MemberAdd MemberRemove MemberUpdate MemberPromote Defragment Hash",
            "HashKV Snapshot MoveLeader Downgrade Compact",
            // The `Import` service.
            "Status Write ReadKeys ReadLeases",
            // The `Keys` service.
            "Erase",
            // These are denied because of their keys.
            "Lock Campaign Leader Describe",
        ];
        let expected: BTreeSet<String> = expected
            .iter()
            .flat_map(|line| line.split(' '))
            .map(str::to_owned)
            .collect();
        assert_eq!(roots, expected);
    });
}

/// The methods of the client port that require authentication.
pub(crate) fn methods() -> Vec<String> {
    let pool = DescriptorPool::decode(store_api::DESCRIPTORS).unwrap();
    let services = pool.services();
    let clients = services.filter(|service| !service.full_name().starts_with("skeinpb."));
    let methods = clients.flat_map(|service| {
        let path = |method: MethodDescriptor| format!("/{}/{}", service.full_name(), method.name());
        service.methods().map(path).collect::<Vec<_>>()
    });
    methods.filter(|path| path != AUTHENTICATE).collect()
}

#[test]
fn key_permissions_apply_on_every_node() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (root, ann) = enable_auth(mesh.node(0)).await;
        let (root, ann) = (&*root, &*ann);
        for key in ["r/1", "w/1", "b/1", "x"] {
            mesh.node(1)
                .kv()
                .put(with_token(root, put(key, "v")))
                .await
                .unwrap();
        }
        for node in mesh.running() {
            let mut kv = node.kv();
            kv.range(with_token(ann, get("r/1"))).await.unwrap();
            assert_denied(kv.range(with_token(ann, get("w/1"))).await);
            assert_denied(kv.range(with_token(ann, get("x"))).await);
            let wide = |key: &'static str, end: &'static str| RangeRequest {
                range_end: end.into(),
                ..get(key)
            };
            kv.range(with_token(ann, wide("r/", "r0"))).await.unwrap();
            assert_denied(kv.range(with_token(ann, wide("r/", "\0"))).await);
            assert_denied(kv.range(with_token(ann, wide("r/", "r1"))).await);
            let local = RangeRequest {
                serializable: true,
                ..get("x")
            };
            assert_denied(kv.range(with_token(ann, local)).await);
            assert_denied(kv.range_stream(with_token(ann, get("x"))).await);
            kv.range_stream(with_token(ann, get("b/1"))).await.unwrap();

            kv.put(with_token(ann, put("w/1", "2"))).await.unwrap();
            assert_denied(kv.put(with_token(ann, put("r/1", "2"))).await);
            let with_prev_kv = |key| PutRequest {
                prev_kv: true,
                ..put(key, "3")
            };
            assert_denied(kv.put(with_token(ann, with_prev_kv("w/1"))).await);
            kv.put(with_token(ann, with_prev_kv("b/1"))).await.unwrap();
            assert_denied(kv.delete_range(with_token(ann, delete("r/1"))).await);
            let with_prev_kv = DeleteRangeRequest {
                prev_kv: true,
                ..delete("w/none")
            };
            assert_denied(kv.delete_range(with_token(ann, with_prev_kv)).await);
            kv.delete_range(with_token(ann, delete("w/none")))
                .await
                .unwrap();

            let refused = kv.put(put("b/1", "v")).await.unwrap_err();
            assert_same(&refused, &errors::user_empty());
            assert_eq!(Proposed::of(&refused), Some(Proposed::No));
            let compaction = CompactionRequest {
                revision: 2,
                physical: false,
            };
            assert_denied(kv.compact(with_token(ann, compaction)).await);
        }
        assert_eq!(mesh.node(0).value("x").as_deref(), Some(&b"v"[..]));
    });
}

#[test]
fn every_key_of_a_transaction_is_authorized_on_every_node() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (root, ann) = enable_auth(mesh.node(0)).await;
        let ann = &*ann;
        for node in mesh.running() {
            let mut kv = node.kv();
            let op = |request| RequestOp {
                request: Some(request),
            };
            let range = |key| op(request_op::Request::RequestRange(get(key)));
            let txn = |success, failure| TxnRequest {
                compare: vec![],
                success,
                failure,
            };
            kv.txn(with_token(ann, txn(vec![range("r/1")], vec![])))
                .await
                .unwrap();
            assert_denied(kv.txn(with_token(ann, txn(vec![], vec![range("x")]))).await);
            let write = op(request_op::Request::RequestPut(put("b/2", "v")));
            let hidden = op(request_op::Request::RequestTxn(txn(
                vec![range("x")],
                vec![],
            )));
            let deep = txn(vec![write.clone()], vec![hidden]);
            assert_denied(kv.txn(with_token(ann, deep)).await);
            kv.txn(with_token(ann, txn(vec![write], vec![range("r/1")])))
                .await
                .unwrap();
        }
        let found = mesh.node(2).kv().range(with_token(&root, get("b/2"))).await;
        assert_eq!(found.unwrap().into_inner().count, 1);
    });
}

#[test]
fn cluster_and_maintenance_calls_require_a_user_or_root() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, ann) = enable_auth(node).await;
        let (root, ann) = (&*root, &*ann);
        let mut cluster = ClusterClient::new(node.channel());
        cluster
            .member_list(with_token(ann, MemberListRequest::default()))
            .await
            .unwrap();
        let remove = MemberRemoveRequest { id: 7 };
        assert_denied(cluster.member_remove(with_token(ann, remove)).await);
        let gone = cluster
            .member_remove(with_token(root, remove))
            .await
            .unwrap_err();
        assert_same(&gone, &errors::member_not_found());

        let mut maintenance = MaintenanceClient::new(node.channel());
        maintenance
            .status(with_token(ann, StatusRequest::default()))
            .await
            .unwrap();
        let alarm = |action: AlarmAction| AlarmRequest {
            action: action.into(),
            ..Default::default()
        };
        maintenance
            .alarm(with_token(ann, alarm(AlarmAction::Get)))
            .await
            .unwrap();
        assert_denied(
            maintenance
                .alarm(with_token(ann, alarm(AlarmAction::Deactivate)))
                .await,
        );
        let disarm = alarm(AlarmAction::Deactivate);
        maintenance.alarm(with_token(root, disarm)).await.unwrap();
        maintenance
            .hash_kv(with_token(root, HashKvRequest { revision: 0 }))
            .await
            .unwrap();
    });
}

#[test]
fn leases_locks_and_elections_need_the_permissions_of_their_keys() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, ann) = enable_auth(node).await;
        let (root, ann) = (&*root, &*ann);
        let mut leases = LeaseClient::new(node.channel());
        let grant = LeaseGrantRequest { id: 7, ttl: 600 };
        leases.lease_grant(with_token(ann, grant)).await.unwrap();
        let leased = |key| PutRequest {
            lease: 7,
            ..put(key, "v")
        };
        node.kv().put(with_token(ann, leased("b/1"))).await.unwrap();
        let left = LeaseTimeToLiveRequest { id: 7, keys: true };
        leases
            .lease_time_to_live(with_token(ann, left))
            .await
            .unwrap();
        node.kv().put(with_token(root, leased("x"))).await.unwrap();
        assert_denied(leases.lease_time_to_live(with_token(ann, left)).await);
        let without = LeaseTimeToLiveRequest { id: 7, keys: false };
        leases
            .lease_time_to_live(with_token(ann, without))
            .await
            .unwrap();
        assert_denied(node.kv().put(with_token(ann, leased("b/2"))).await);
        let end = LeaseRevokeRequest { id: 7 };
        assert_denied(leases.lease_revoke(with_token(ann, end)).await);
        leases.lease_revoke(with_token(root, end)).await.unwrap();

        let mut locks = LockClient::new(node.channel());
        let lock = |name: &'static str| LockRequest {
            name: name.into(),
            lease: 0,
        };
        assert_denied(locks.lock(with_token(ann, lock("w/lock"))).await);
        let held = locks.lock(with_token(ann, lock("b/lock"))).await.unwrap();
        let key = held.into_inner().key;
        let mut elections = ElectionClient::new(node.channel());
        let campaign = |name: &'static str| CampaignRequest {
            name: name.into(),
            lease: 0,
            value: "me".into(),
        };
        assert_denied(elections.campaign(with_token(ann, campaign("r/who"))).await);
        elections
            .campaign(with_token(ann, campaign("b/who")))
            .await
            .unwrap();
        let leader_of = |name: &'static str| LeaderRequest { name: name.into() };
        elections
            .leader(with_token(ann, leader_of("b/who")))
            .await
            .unwrap();
        assert_denied(elections.leader(with_token(ann, leader_of("w/who"))).await);
        assert_denied(elections.observe(with_token(ann, leader_of("w/who"))).await);
        assert_denied(
            locks
                .unlock(with_token(ann, UnlockRequest { key: "x".into() }))
                .await,
        );
        locks
            .unlock(with_token(ann, UnlockRequest { key }))
            .await
            .unwrap();
    });
}

#[test]
fn a_token_is_valid_on_every_node_and_survives_a_leader_failure() {
    store_sim::test(async {
        let mut mesh = Mesh::form(3).await;
        let leader = mesh.leader().await;
        let (_, ann) = enable_auth(mesh.node(leader)).await;
        for node in mesh.running() {
            node.kv()
                .put(with_token(&ann, put("b/1", "v")))
                .await
                .unwrap();
        }
        mesh.kill(leader);
        mesh.leader().await;
        mesh.settle().await;
        for node in mesh.running() {
            node.kv()
                .put(with_token(&ann, put("b/2", "v")))
                .await
                .unwrap();
            assert_denied(node.kv().put(with_token(&ann, put("x", "v"))).await);
            authenticate(node, ANN).await.unwrap();
        }
    });
}

#[test]
fn users_and_tokens_survive_a_restart() {
    store_sim::test(async {
        let mut mesh = Mesh::form_with_backend(1).await;
        let (root, ann) = enable_auth(mesh.node(0)).await;
        mesh.node(0)
            .kv()
            .put(with_token(&ann, put("b/1", "v")))
            .await
            .unwrap();
        mesh.restart(0).await;
        mesh.leader().await;
        let node = mesh.node(0);
        let read = node.kv().range(with_token(&ann, get("b/1"))).await.unwrap();
        assert_eq!(read.into_inner().count, 1);
        assert_denied(node.kv().range(with_token(&ann, get("x"))).await);
        let anonymous = node.kv().range(get("b/1")).await.unwrap_err();
        assert_same(&anonymous, &errors::user_empty());
        authenticate(node, ANN).await.unwrap();
        let users = auth(node)
            .user_list(with_token(&root, AuthUserListRequest {}))
            .await;
        assert_eq!(users.unwrap().into_inner().users, ["ann", "root"]);
    });
}

#[test]
fn unused_tokens_expire() {
    store_sim::test(async {
        let limits = Limits {
            auth_token_ttl: Duration::from_millis(600),
            ..Limits::default()
        };
        let mesh = Mesh::form_with(1, limits).await;
        let node = mesh.node(0);
        let (_, ann) = enable_auth(node).await;
        // Each attempt waits longer than the TTL.
        until("the token to expire", async || {
            tokio::time::sleep(Duration::from_millis(800)).await;
            let refused = node.kv().range(with_token(&ann, get("b/1"))).await.err()?;
            assert_same(&refused, &errors::invalid_auth_token());
            Some(())
        })
        .await;
    });
}

#[test]
fn a_password_change_or_re_enabling_auth_invalidates_tokens() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, ann) = enable_auth(node).await;
        let change = AuthUserChangePasswordRequest {
            name: "ann".to_owned(),
            password: "another".to_owned(),
            ..Default::default()
        };
        let mut client = auth(node);
        assert_denied(
            client
                .user_change_password(with_token(&ann, change.clone()))
                .await,
        );
        client
            .user_change_password(with_token(&root, change))
            .await
            .unwrap();
        let refused = node
            .kv()
            .range(with_token(&ann, get("b/1")))
            .await
            .unwrap_err();
        assert_same(&refused, &errors::invalid_auth_token());
        let old = authenticate(node, ANN).await.unwrap_err();
        assert_same(&old, &errors::auth_failed());
        let ann = authenticate(node, login("ann", "another")).await.unwrap();
        node.kv().range(with_token(&ann, get("b/1"))).await.unwrap();

        let root = authenticate(node, ROOT).await.unwrap();
        client
            .auth_disable(with_token(&root, AuthDisableRequest {}))
            .await
            .unwrap();
        node.kv().put(put("x", "open to all")).await.unwrap();
        let off = authenticate(node, ANN).await.unwrap_err();
        assert_same(&off, &errors::auth_not_enabled());
        client.auth_enable(AuthEnableRequest {}).await.unwrap();
        let refused = node
            .kv()
            .range(with_token(&ann, get("b/1")))
            .await
            .unwrap_err();
        assert_same(&refused, &errors::invalid_auth_token());
    });
}

#[test]
fn no_write_succeeds_after_a_revocation_is_acknowledged() {
    store_sim::test(async {
        let mesh = Arc::new(Mesh::form(3).await);
        let (root, ann) = enable_auth(mesh.node(0)).await;
        let revoked = Arc::new(AtomicBool::new(false));
        let mut writers = Vec::new();
        for index in 0..3 {
            let (mesh, ann, revoked) = (mesh.clone(), ann.clone(), revoked.clone());
            writers.push(tokio::spawn(async move {
                let mut kv = mesh.node(index).kv();
                let mut allowed = 0_u32;
                loop {
                    let too_late = revoked.load(Ordering::SeqCst);
                    match kv.put(with_token(&ann, put("b/1", "v"))).await {
                        Ok(_) => assert!(!too_late, "the revocation was already acknowledged"),
                        Err(status) => {
                            assert_same(&status, &errors::permission_denied());
                            return allowed;
                        }
                    }
                    allowed += 1;
                }
            }));
        }
        until("some writes", async || {
            let written = mesh.node(0).store.image().revision() > 20;
            written.then_some(())
        })
        .await;
        revoke(mesh.node(1), &root, "ann", "b/").await.unwrap();
        revoked.store(true, Ordering::SeqCst);
        for writer in writers {
            assert!(writer.await.unwrap() > 0);
        }
        // A grant also applies on every node as soon as it is acknowledged.
        for round in 0..10 {
            grant(mesh.node(round % 3), &root, "ann", "b/")
                .await
                .unwrap();
            let mut kv = mesh.node((round + 1) % 3).kv();
            kv.put(with_token(&ann, put("b/1", "v"))).await.unwrap();
            kv.range(with_token(&ann, get("b/1"))).await.unwrap();
            revoke(mesh.node((round + 2) % 3), &root, "ann", "b/")
                .await
                .unwrap();
            assert_denied(kv.range(with_token(&ann, get("b/1"))).await);
            assert_denied(kv.put(with_token(&ann, put("b/1", "v"))).await);
        }
    });
}

#[test]
fn revoking_a_permission_cancels_watches_on_every_node() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (root, ann) = enable_auth(mesh.node(0)).await;
        let create = |key: &'static str| WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: key.into(),
                ..Default::default()
            })),
        };
        let mut watches = Vec::new();
        for node in mesh.running() {
            let mut client = WatchClient::new(node.channel());
            let requests = tokio_stream::iter([create("x"), create("b/1")]);
            let mut responses = client
                .watch(with_token(&ann, requests))
                .await
                .unwrap()
                .into_inner();
            let refused = responses.message().await.unwrap().unwrap();
            assert!(refused.created && refused.canceled, "{refused:?}");
            assert!(refused.cancel_reason.contains("permission denied"));
            assert!(!responses.message().await.unwrap().unwrap().canceled);
            watches.push(responses);
        }
        mesh.node(0)
            .kv()
            .put(with_token(&root, put("b/1", "1")))
            .await
            .unwrap();
        for responses in &mut watches {
            let seen = responses.message().await.unwrap().unwrap();
            assert_eq!(seen.events.len(), 1);
        }
        revoke(mesh.node(0), &root, "ann", "b/").await.unwrap();
        mesh.node(0)
            .kv()
            .put(with_token(&root, put("b/1", "2")))
            .await
            .unwrap();
        for responses in &mut watches {
            let ended = responses.message().await.unwrap().unwrap();
            assert!(ended.canceled && ended.events.is_empty(), "{ended:?}");
            assert_eq!(
                ended.cancel_reason,
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
            );
        }
    });
}

#[test]
fn users_and_roles_are_visible_to_root_and_to_their_owners() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let refused = auth(node).auth_enable(AuthEnableRequest {}).await;
        assert_same(&refused.unwrap_err(), &errors::root_user_not_exist());
        add_user(node, "", ROOT).await.unwrap();
        let refused = auth(node).auth_enable(AuthEnableRequest {}).await;
        assert_same(&refused.unwrap_err(), &errors::root_role_not_exist());
        let user = AuthUserDeleteRequest {
            name: "root".to_owned(),
        };
        auth(node).user_delete(user.clone()).await.unwrap();
        let (root, ann) = enable_auth(node).await;
        let mut client = auth(node);
        let refused = client
            .user_delete(with_token(&root, user))
            .await
            .unwrap_err();
        assert_same(&refused, &errors::invalid_auth_management());

        let user = |name: &str| AuthUserGetRequest {
            name: name.to_owned(),
        };
        let role = |name: &str| AuthRoleGetRequest {
            role: name.to_owned(),
        };
        let own = client
            .user_get(with_token(&ann, user("ann")))
            .await
            .unwrap();
        assert_eq!(own.into_inner().roles, ["b/", "r/", "w/"]);
        assert_denied(client.user_get(with_token(&ann, user("root"))).await);
        let own = client.role_get(with_token(&ann, role("r/"))).await.unwrap();
        let own = own.into_inner().perm;
        assert_eq!(
            (&own[0].key[..], &own[0].range_end[..]),
            (&b"r/"[..], &b"r0"[..])
        );
        assert_denied(client.role_get(with_token(&ann, role("root"))).await);
        let none = client
            .user_get(with_token(&root, user("bob")))
            .await
            .unwrap_err();
        assert_same(&none, &errors::user_not_found());
        let none = client
            .role_get(with_token(&root, role("no")))
            .await
            .unwrap_err();
        assert_same(&none, &errors::role_not_found());
        let status = client
            .auth_status(with_token(&ann, AuthStatusRequest {}))
            .await;
        let status = status.unwrap().into_inner();
        assert!(status.enabled && status.auth_revision > 10, "{status:?}");
        let roles = client
            .role_list(with_token(&root, AuthRoleListRequest {}))
            .await;
        assert_eq!(roles.unwrap().into_inner().roles, ["b/", "r/", "w/"]);
    });
}

#[test]
fn rejects_invalid_logins_users_and_permissions() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, _) = enable_auth(node).await;
        let mut client = auth(node);
        // A user without a password cannot authenticate, and an empty password is rejected.
        let passwordless = AuthUserAddRequest {
            name: "cert".to_owned(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        client
            .user_add(with_token(&root, passwordless))
            .await
            .unwrap();
        for password in ["", "x"] {
            let refused = authenticate(node, login("cert", password))
                .await
                .unwrap_err();
            assert_same(&refused, &errors::auth_failed());
        }
        let refused = add_user(node, &root, login("bob", "")).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        let refused = authenticate(node, login("none", "x")).await.unwrap_err();
        assert_same(&refused, &errors::auth_failed());
        let taken = add_user(node, &root, ANN).await.unwrap_err();
        assert_same(&taken, &errors::user_already_exists());
        let no_perm = AuthRoleGrantPermissionRequest {
            name: "r/".to_owned(),
            perm: None,
        };
        let refused = client
            .role_grant_permission(with_token(&root, no_perm))
            .await;
        assert_same(&refused.unwrap_err(), &errors::permission_not_given());
    });
}
