//! Authentication by the Common Name of a client certificate, and the guard against lock-outs.
//!
//! Calls are made in process, with the extension that a TLS port adds to them.

use http_body_util::BodyExt;
use rpc::{Answering, Call, CommonName, Handler, InProcess, Services};
use store_api::etcdserverpb::kv_client::KvClient;
use tonic::Streaming;
use tonic::body::Body;

use super::*;

/// A connection whose client presented a certificate.
struct Certified {
    services: Arc<dyn Handler>,
    name: CommonName,
}

impl Handler for Certified {
    fn handle(&self, mut call: Call) -> Answering {
        call.extensions_mut().insert(self.name.clone());
        if call.uri().path().starts_with("/etcdserverpb.") {
            *call.version_mut() = http::Version::HTTP_2;
        }
        self.services.handle(call)
    }
}

fn with_certificate(node: &Node, name: &str) -> InProcess {
    let metrics = Arc::new(String::new);
    InProcess(Arc::new(Certified {
        services: node.server.client_services(metrics, Services::default()),
        name: CommonName(name.into()),
    }))
}

fn write(key: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        ..Default::default()
    }
}

async fn add_without_password(node: &Node, name: &str) {
    let request = AuthUserAddRequest {
        name: name.to_owned(),
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    };
    auth(node).user_add(request).await.unwrap();
}

async fn watch(connection: InProcess, key: &'static str) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: key.into(),
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests =
        tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    let responses = WatchClient::new(connection).watch(requests).await;
    let mut responses = responses.unwrap().into_inner();
    let created = responses.message().await.unwrap().unwrap();
    assert!(created.created && !created.canceled, "{created:?}");
    responses
}

#[track_caller]
fn assert_lockout<T: std::fmt::Debug>(result: Result<T, Status>) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    assert!(status.message().contains("lock everyone out"), "{status}");
    assert_eq!(Proposed::of(&status), Some(Proposed::No));
}

#[test]
fn a_certificate_has_its_users_permissions_on_every_node_and_a_token_wins() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (root_token, ann_token) = enable_auth(mesh.node(0)).await;
        for node in mesh.running() {
            // Brings this node up to date.
            authenticate(node, ANN).await.unwrap();
            let kv = |name| KvClient::new(with_certificate(node, name));
            kv("root").put(write("x")).await.unwrap();
            kv("ann").put(write("w/1")).await.unwrap();
            kv("ann")
                .put(with_token(&root_token, write("x")))
                .await
                .unwrap();
            for denied in [
                kv("ann").put(write("x")).await,
                kv("unknown").put(write("w/1")).await,
                kv("Root").put(write("x")).await,
                kv("root").put(with_token(&ann_token, write("x"))).await,
            ] {
                assert_same(&denied.unwrap_err(), &errors::permission_denied());
            }
            let invalid = kv("root").put(with_token("invalid", write("x"))).await;
            assert_same(&invalid.unwrap_err(), &errors::invalid_auth_token());
            let anonymous = node.kv().put(write("x")).await;
            assert_same(&anonymous.unwrap_err(), &errors::user_empty());
        }
    });
}

#[test]
fn the_json_gateway_uses_the_certificate_except_for_web_pages() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        enable_auth(mesh.node(0)).await;
        for (name, origin, expected) in [
            ("root", false, 200),
            ("ann", false, 403),
            ("root", true, 403),
        ] {
            let mut request = http::Request::post("/v3/kv/put");
            if origin {
                request = request.header("origin", "https://other.example");
            }
            let body = Body::new(r#"{"key":"eA=="}"#.to_owned());
            let connection = with_certificate(mesh.node(0), name);
            let response = connection.0.handle(request.body(body).unwrap()).await;
            let status = response.status();
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(status, expected, "{name}: {body:?}");
        }
    });
}

#[test]
fn certificate_streams_survive_a_password_change_but_not_a_revocation() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, _) = enable_auth(node).await;
        let ann = with_certificate(node, "ann");
        let mut events = watch(ann.clone(), "r/1").await;
        let mut leases = LeaseClient::new(ann.clone());
        let lease = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 7 });
        lease.await.unwrap();
        let (renew, renewals) = tokio::sync::mpsc::channel(1);
        let renewals = tokio_stream::wrappers::ReceiverStream::new(renewals);
        let mut renewed = leases
            .lease_keep_alive(renewals)
            .await
            .unwrap()
            .into_inner();

        let change = AuthUserChangePasswordRequest {
            name: "ann".to_owned(),
            password: "another".to_owned(),
            ..Default::default()
        };
        auth(node)
            .user_change_password(with_token(&root, change))
            .await
            .unwrap();
        node.kv()
            .put(with_token(&root, write("r/1")))
            .await
            .unwrap();
        assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
        renew.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 600);

        revoke(node, &root, "ann", "r/").await.unwrap();
        node.kv()
            .put(with_token(&root, write("r/1")))
            .await
            .unwrap();
        let ended = events.message().await.unwrap().unwrap();
        assert!(ended.canceled && ended.events.is_empty(), "{ended:?}");

        let name = "ann".to_owned();
        auth(node)
            .user_delete(with_token(&root, AuthUserDeleteRequest { name }))
            .await
            .unwrap();
        renew.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
        renewed.message().await.unwrap_err();
        let denied = KvClient::new(ann).put(write("w/1")).await;
        assert_same(&denied.unwrap_err(), &errors::permission_denied());
    });
}

#[test]
fn a_root_without_password_enables_auth_only_with_its_certificate() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let enable = AuthEnableRequest {};
        let missing = auth(node).auth_enable(enable).await.unwrap_err();
        assert!(missing.message().contains("root user does not exist"));
        add_without_password(node, "root").await;
        grant(node, "", "root", "root").await.unwrap();
        add_user(node, "", ANN).await.unwrap();
        assert_lockout(auth(node).auth_enable(enable).await);
        let mut ann = AuthClient::new(with_certificate(node, "ann"));
        assert_lockout(ann.auth_enable(enable).await);
        assert!(!node.store.image().auth().is_enabled());

        let root = with_certificate(node, "root");
        let mut events = watch(root.clone(), "x").await;
        AuthClient::new(root.clone())
            .auth_enable(enable)
            .await
            .unwrap();
        KvClient::new(root.clone()).put(write("x")).await.unwrap();
        assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
        AuthClient::new(root)
            .auth_disable(AuthDisableRequest {})
            .await
            .unwrap();
    });
}

#[test]
fn the_last_administrator_with_a_password_cannot_lock_itself_out() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        add_without_password(node, "root").await;
        add_user(node, "", ANN).await.unwrap();
        for user in ["root", "ann"] {
            grant(node, "", user, "root").await.unwrap();
        }
        auth(node).auth_enable(AuthEnableRequest {}).await.unwrap();
        let ann = authenticate(node, ANN).await.unwrap();
        let delete_ann = || AuthUserDeleteRequest {
            name: "ann".to_owned(),
        };
        assert_lockout(revoke(node, &ann, "ann", "root").await);
        assert_lockout(auth(node).user_delete(with_token(&ann, delete_ann())).await);
        let mut own_certificate = AuthClient::new(with_certificate(node, "ann"));
        assert_lockout(own_certificate.user_delete(delete_ann()).await);

        let root = with_certificate(node, "root");
        AuthClient::new(root)
            .user_delete(delete_ann())
            .await
            .unwrap();
    });
}
