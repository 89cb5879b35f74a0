//! Passwords, tokens, permissions and web pages.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use store_api::etcdserverpb::AuthUserChangePasswordRequest;
use store_api::keyspb::keys_client::KeysClient;
use store_api::keyspb::{HistoryRequest, Selection};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::client::{get, put, send, set_policy, wait};
use crate::auth::{auth, enable_auth, revoke, with_token};
use crate::harness::{Mesh, Node};

const ANN: &str = "ann:secret of ann";

fn basic(credentials: &str) -> String {
    format!("authorization: Basic {}", STANDARD.encode(credentials))
}

async fn change_password(node: &Node, root: &str) {
    let change = AuthUserChangePasswordRequest {
        name: "ann".into(),
        password: "new: one".into(),
        ..Default::default()
    };
    let mut client = auth(node);
    let changed = client.user_change_password(with_token(root, change));
    changed.await.unwrap();
}

#[test]
fn a_request_has_the_permissions_and_the_name_of_its_user() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (node, ann) = (mesh.node(mesh.follower().await), basic(ANN));
        put(node, "secret/k", &basic("ignored:"), "hidden")
            .await
            .expect(204);
        set_policy(
            node,
            json!({ "prefix": "b/", "history": { "versions": 5 } }),
        )
        .await;
        let (root, token) = enable_auth(node).await;
        let (malformed, expired) = ("authorization: Basic !", "authorization: Bearer x");
        for wrong in ["", &basic("ann:x"), &basic("bob:"), malformed, expired] {
            let refused = get(node, "b/", wrong).await.expect(401);
            assert!(refused.header("www-authenticate").is_some());
            put(node, "b/k", wrong, "0").await.expect(401);
        }

        // Root's request keeps a rendering that ann may not read.
        let as_root = format!("authorization: Bearer {root}");
        let _waiting = wait(node, "secret/?wait=10m", &as_root).await;
        let known = get(node, "secret/", &as_root).await.if_none_match();
        for user in [&ann, &format!("authorization: {token}")] {
            for key in ["secret/", "secret/k", "secret/missing", "w/", "?stale=true"] {
                let refused = get(node, key, &format!("{user}\r\n{known}")).await;
                assert_eq!(refused.expect(403).header("etag"), None);
            }
            get(node, "r/", user).await.expect(200);
            put(node, "r/k", user, "1").await.expect(403);
            put(node, "w/k", user, "1").await.expect(204);
            let guess = format!("{user}\r\nif-match: \"guess\"");
            put(node, "w/k", &guess, "1").await.expect(403);
        }

        put(node, "b/k", &ann, "1").await.expect(204);
        let request = HistoryRequest {
            selection: Some(Selection {
                key: "b/".into(),
                prefix: true,
            }),
            ..Default::default()
        };
        let mut keys = KeysClient::new(node.channel());
        let history = keys.history(with_token(&root, request)).await.unwrap();
        let changes = history.into_inner().changes;
        assert_eq!(Vec::from_iter(changes.iter().map(|it| &it.author)), ["ann"]);
    });
}

#[test]
fn a_kept_document_follows_every_change_of_keys_policies_and_access() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (leader, follower) = (mesh.leader().await, mesh.follower().await);
        let (leader, node, ann) = (mesh.node(leader), mesh.node(follower), basic(ANN));
        // A short document would be rendered again after any write.
        let long = format!("\"{}\"", "x".repeat(10_000));
        for key in ["r/long", "secret/long"] {
            put(leader, key, "", &long).await.expect(204);
        }
        for count in ["1", "2"] {
            put(leader, "r/count", "", count).await.expect(204);
            assert_eq!(get(node, "r/", "").await.json()["count"], count);
        }
        set_policy(leader, json!({ "prefix": "r/", "values": "json" })).await;
        assert_eq!(get(node, "r/", "").await.json()["count"], 2);

        let secret = get(node, "secret/", "").await.expect(200).if_none_match();
        let (root, _) = enable_auth(leader).await;
        get(node, "secret/", "").await.expect(401);
        get(node, "secret/", &ann).await.expect(403);
        let guess = format!("{ann}\r\n{secret}");
        get(node, "secret/", &guess).await.expect(403);
        get(node, "r/", &ann).await.expect(200);
        revoke(leader, &root, "ann", "r/").await.unwrap();
        get(node, "r/", &ann).await.expect(403);
    });
}

#[test]
fn a_change_of_access_ends_waits_and_logins() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (leader, follower) = (mesh.leader().await, mesh.follower().await);
        let (leader, node, ann) = (mesh.node(leader), mesh.node(follower), basic(ANN));
        let anonymous = wait(node, "b/?wait=10m", "").await;
        let (root, _) = enable_auth(leader).await;
        anonymous.reply().await.expect(401);

        let revoked = wait(node, "r/?wait=10m", &ann).await;
        let permitted = wait(node, "b/?wait=10m", &ann).await;
        revoke(leader, &root, "ann", "r/").await.unwrap();
        revoked.reply().await.expect(403);
        put(node, "b/k", &ann, "1").await.expect(204);
        permitted.reply().await.expect(200);

        let waiting = wait(node, "b/?wait=10m", &ann).await;
        change_password(leader, &root).await;
        get(node, "b/", &basic("ann:new: one")).await.expect(200);
        waiting.reply().await.expect(401);
        get(node, "b/", &ann).await.expect(401);
        put(node, "b/k", &ann, "2").await.expect(401);
    });
}

#[test]
fn a_connection_keeps_only_its_current_password() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let (root, _) = enable_auth(node).await;
        let mut stream = BufReader::new(node.connect().await.unwrap());
        let mut status = async |credentials| {
            let head = format!(
                "HEAD /v1/keys/b/ HTTP/1.1\r\n{}\r\n\r\n",
                basic(credentials)
            );
            stream.write_all(head.as_bytes()).await.unwrap();
            let mut reply = String::new();
            while stream.read_line(&mut reply).await.unwrap() > "\r\n".len() {}
            reply.split(' ').nth(1).unwrap().to_owned()
        };
        for wrong in ["ann:x", "root:secret of ann", "bob:secret of ann"] {
            assert_eq!([status(ANN).await, status(ANN).await], ["200", "200"]);
            assert_eq!([status(wrong).await, status(wrong).await], ["401", "401"]);
        }
        assert_eq!(status(ANN).await, "200");
        change_password(node, &root).await;
        assert_eq!(status(ANN).await, "401");
    });
}

#[test]
fn a_web_page_can_neither_read_nor_write() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        put(node, "k", "", "1").await;
        for page in [
            "origin: http://localhost",
            "origin: null",
            "sec-fetch-site: cross-site",
            "sec-fetch-site: same-origin",
            "host: rebound.example:2379",
            "host: 127.0.0.1.example",
            "host: localhost\r\nhost: rebound.example",
        ] {
            for line in ["GET k", "PUT k", "DELETE k", "OPTIONS k"] {
                let refused = send(node, line, page, b"2").await.expect(403);
                assert_eq!(refused.header("access-control-allow-origin"), None);
            }
        }
        for program in ["sec-fetch-mode: cors", "host: localhost:1", "host: [::1]:1"] {
            assert_eq!(get(node, "k", program).await.text(), "1");
        }
    });
}
